// The login. The token is in sessionStorage and never in a cookie, which a browser would also send to the other ports
// of the same host.
import { effect, signal } from "@preact/signals";

const KEY = "dray-token";
const ROLES = ["metrics", "viewer", "operator", "admin"];

export const token = signal(sessionStorage.getItem(KEY) ?? "");
/** Why the token was refused, or "". */
export const refusal = signal("");
export const identity = signal<{ user: string; roles: string[] } | undefined>(undefined);

/** Takes a token, or a link with one. */
export function logIn(text: string) {
  const value = text.trim().replace(/^.*#token=/, "");
  if (!/^[\w-]+$/.test(value)) {
    refusal.value = "That is neither a token nor a link with one.";
    return;
  }
  sessionStorage.setItem(KEY, value);
  refusal.value = "";
  token.value = value;
}

export function logOut() {
  tabs.postMessage({ logOut: token.value });
  forget();
}

function forget() {
  sessionStorage.removeItem(KEY);
  location.assign("/ui/");
}

/** Whether the user may change the object of this name. Without a name: the whole cluster. The API decides anyway. */
export function mayOperate(name?: string): boolean {
  return (identity.value?.roles ?? []).some((binding) => {
    const [role = "", namespace] = binding.split(":");
    const isInScope =
      namespace === undefined || name === "*" || (name !== undefined && namespace === namespaceOf(name));
    return isInScope && ROLES.indexOf(role) >= ROLES.indexOf("operator");
  });
}

const namespaceOf = (name: string) => name.split("/")[0]?.split(".")[1] ?? "default";

/** The token of a link. Anybody can send a link, so it doesn't replace a login that works. */
const offered = signal("");
effect(() => {
  const link = offered.value;
  if (!link || (token.value && !refusal.value)) return;
  offered.value = "";
  logIn(link);
});

function takeTokenFromLink() {
  if (!location.hash.startsWith("#token=")) return;
  offered.value = location.hash;
  history.replaceState(null, "", location.pathname + location.search);
}

// A link that is opened in a new tab gets the login from the other tabs of this origin.
const tabs = new BroadcastChannel(KEY);
tabs.onmessage = ({ data }) => {
  if (data.ask && token.value && !refusal.value) tabs.postMessage({ token: token.value });
  if (data.token && !token.value) logIn(data.token);
  if (data.logOut === token.value) forget();
};
takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);
if (!token.value) tabs.postMessage({ ask: true });
