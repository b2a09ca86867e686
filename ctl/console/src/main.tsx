// The frame around every view: navigation and the login.
import { render } from "preact";
import { useEffect, useErrorBoundary } from "preact/hooks";
import type { Api } from "./api";
import { outdatedSinceMs, usePoll } from "./live";
import { Banner } from "./parts/banner";
import { Message, Command, Empty, hasNamespaces, Page, Panel } from "./parts/basics";
import { closeDialog, dialog, Modal } from "./parts/dialog";
import { lazy } from "./parts/lazy";
import { href, route, segments } from "./router";
import { identity, logIn, logOut, refusal, token } from "./session";
import { theme, toggleTheme } from "./theme";
import { Balancer } from "./views/balancer";
import { Cluster } from "./views/cluster";
import { AllEvents } from "./views/events";
import { Migration, Migrations } from "./views/migrations";
import { Node } from "./views/node";
import { Task } from "./views/task";
import { Volumes } from "./views/volumes";
import { Workload, Workloads } from "./views/workloads";

const Editor = lazy(() => import("./views/editor"));

/** Each section's path and title, and the other paths that belong to it. */
const SECTIONS = [
  ["", "Cluster", "nodes"],
  ["workloads", "Workloads", "tasks", "apply"],
  ["migrations", "Migrations"],
  ["balancer", "Balancer"],
  ["volumes", "Volumes"],
  ["events", "Events"],
] as const;

function view([section = "", name, tab]: string[]) {
  if (section === "") return <Cluster />;
  if (section === "nodes") return name ? <Node name={name} /> : <Cluster />;
  if (section === "tasks" && name) return <Task name={name} tab={tab} />;
  if (section === "workloads") return tab ? <Editor name={name} /> : name ? <Workload name={name} /> : <Workloads />;
  if (section === "migrations") return name ? <Migration name={name} /> : <Migrations />;
  if (section === "apply") return <Editor />;
  if (section === "balancer") return <Balancer />;
  if (section === "volumes") return <Volumes />;
  if (section === "events") return <AllEvents />;
  return (
    <Page title="Not found">
      <Panel>
        <Empty title="The console has no such page">
          <a href={href()}>Go to the cluster</a>
        </Empty>
      </Panel>
    </Page>
  );
}

/** Keeps a bug in one view from blanking the page. */
function View() {
  const [error] = useErrorBoundary(console.error);
  return error ? (
    <p class="notice bad" role="alert">
      This view has failed: {String(error)}
    </p>
  ) : (
    view(segments())
  );
}

function App() {
  const user = usePoll<Api<"Identity">>("identity", {}, 10_000).data;
  const [section, path] = [segments()[0] ?? "", route.value.pathname];
  useEffect(() => void (user && (identity.value = user)), [user]);
  useEffect(closeDialog, [path]);
  const namespaces = usePoll<Api<"ListNamespacesResponse">>("namespaces", { pageSize: 2 }, 10_000).data;
  useEffect(() => void (hasNamespaces.value = namespaces?.items.length !== 1), [namespaces]);
  return (
    <>
      <header class="side">
        <a class="brand" href={href()}>
          <img src={document.querySelector<HTMLLinkElement>("link[rel=icon]")!.href} alt="" />
          Dray
        </a>
        <nav aria-label="Sections">
          {SECTIONS.map(([own, title, ...others]) => (
            <a href={href(own)} aria-current={[own, ...others].some((one) => one === section) && "page"}>
              {title}
            </a>
          ))}
        </nav>
        <div class="account">
          {identity.value && (
            <p>
              <strong>{identity.value.user}</strong>{" "}
              <span class="dim">{identity.value.roles.join(", ") || "no role"}</span>
            </p>
          )}
          <button class="quiet" onClick={toggleTheme}>
            {theme.value === "dark" ? "Light" : "Dark"} theme
          </button>
          <button class="quiet" onClick={logOut}>
            Log out
          </button>
        </div>
      </header>
      <main tabIndex={-1} class={outdatedSinceMs.value === undefined ? "" : "all-outdated"}>
        {token.value && <Banner />}
        {identity.value ? (
          <View key={path} />
        ) : (
          <Page title="Dray">{token.value && <div class="skeleton" role="status" aria-label="Loading" />}</Page>
        )}
      </main>
      {dialog.value}
      {(!token.value || refusal.value) && <Login />}
    </>
  );
}

/** Covers the view instead of replacing it, so that nothing is lost when a login expires. */
function Login() {
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    logIn(String(new FormData(event.target as HTMLFormElement).get("token")));
  };
  return (
    <Modal title={identity.value ? "Log in again" : "Log in to Dray"}>
      <form onSubmit={submit}>
        {refusal.value && (
          <p class="notice warn" role="alert">
            <Message text={refusal.value} />
          </p>
        )}
        <label>
          Token or link
          <input name="token" type="password" autocomplete="off" required />
        </label>
        <p class="dim">
          Paste the link that <code>clusterctl ui</code> has printed, or a token. An admin creates one:
        </p>
        <Command words={["token", "create", identity.value?.user ?? "USER", "--ttl", "8h"]} />
        <footer>
          <button class="primary">Log in</button>
        </footer>
      </form>
    </Modal>
  );
}

addEventListener("keydown", (event) => {
  const search = document.querySelector<HTMLElement>("input[type=search]");
  if (event.key !== "/" || !search || (event.target as Element).closest("input, textarea, dialog")) return;
  event.preventDefault();
  search.focus();
});
render(<App />, document.body);
