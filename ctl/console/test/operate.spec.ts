// The cluster has three schedulers, three nodes, and Redis with a client that must see no error.
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { button, ctl, expect, expectAccessible, nodeOf, run, startUi, test, tile } from "./fixtures";

const HOSTILE = "<img src=x onerror=alert(1)>";
const otherThan = (node: string) => (node === "node-1" ? "node-2" : "node-1");
const onlyInFullRun = () => test.skip(process.env.DRAY_FULL_TESTS === undefined, "run by `make test-all`");

test("dragging Redis migrates it", async ({ page, open }) => {
  const [source, dialog] = [nodeOf("redis-0"), page.getByRole("dialog")];
  await open("");
  await tile(page, source, "redis-0").dragTo(page.getByRole("region", { name: otherThan(source) }));
  await expect(dialog).toContainText("Expected freeze");
  await expect(dialog).toContainText(`clusterctl migrate redis-0 --to ${otherThan(source)}`);
  await expectAccessible(page);
  await button(page, "Migrate").click();
  await expect(dialog).toContainText(`Migrated to ${otherThan(source)}. Frozen for`);
  await expect(dialog).toContainText("Round 1");
  await page.keyboard.press("Escape");
  await expect(tile(page, otherThan(source), "redis-0")).toBeVisible();
  await expectAccessible(page);
  expect(page.url()).not.toContain("token");
});

test("a drain shows its plan first", async ({ page, open }) => {
  onlyInFullRun();
  const source = nodeOf("redis-0");
  await open(`nodes/${source}`);
  await button(page, "Drain…").click();
  await expect(page.getByRole("dialog")).toContainText("1 task will leave it. Running tasks migrate.redis-0");
  await expect(page.getByRole("dialog")).toContainText("A migration ends the terminals");
  expect(JSON.parse(ctl(`get node ${source} -o json`)).cordoned).toBe(false);
  await button(page, "Drain").click();
  await expect(page.locator(".page-title")).toContainText("Drained");
  await button(page, "Uncordon…").click();
  await button(page, "Uncordon").click();
  await expect(page.locator(".page-title")).toContainText("Ready");
});

test("an edit survives an expired login, shows its diff, and is rolled back", async ({ page }) => {
  onlyInFullRun();
  run("web", "echo one; exec sleep 9999");
  ctl("user add editor --role operator");
  const [editor, dialog] = [page.getByRole("textbox", { name: "Manifest" }), page.getByRole("dialog")];
  const first = JSON.parse(ctl("token create editor -o json"));
  await page.goto(`https://10.77.0.2:7000/ui/workloads/web/manifest#token=${first.text}`);
  const edited = (await editor.inputValue()).replace("echo one", "echo two");
  await editor.fill(edited.replace("replicas", "replica"));
  await button(page, "Review…").click();
  await expect(page.getByRole("alert")).toContainText('did you mean "replicas"');
  const line = edited.split("\n").findIndex((text) => text.includes("replicas")) + 1;
  await expect(page.locator(".gutter > .bad")).toHaveText(String(line));
  await editor.fill(edited);
  ctl(`token delete editor ${first.token.id}`);
  // The page polls, so it may have noticed already, and covered the button with the login.
  await button(page, "Review…").dispatchEvent("click");
  await page.getByLabel("Token or link").fill(ctl("token create editor"));
  await page.keyboard.press("Enter");
  await expect(dialog).toBeHidden();
  await expect(editor).toHaveValue(edited);
  await button(page, "Review…").click();
  await expect(dialog.locator(".diff > .good")).toHaveText([/echo two/]);
  // A change after the review isn't overwritten unseen.
  ctl("scale web --replicas 2");
  await button(page, "Apply").click();
  await expect(dialog.getByRole("alert")).toBeVisible();
  await button(page, "Close").click();
  await button(page, "Review…").click();
  await expect(dialog).toContainText("has changed since you began");
  await button(page, "Apply").click();
  await expect(page.getByRole("row", { name: /^2 Apply/ })).toContainText("Current");
  await button(page, "Roll back…").click();
  await expect(dialog).toContainText("clusterctl rollout undo web --to 1");
  await button(page, "Roll back").click();
  await expect(page.getByRole("row", { name: /^3 Undo to 1/ })).toContainText("Current");
  await expect.poll(() => ctl("get workload web -o json")).toContain("echo one");
});

test("a terminal runs commands", async ({ page, open }) => {
  await open("tasks/redis-0/terminal");
  await button(page, "Open a terminal").click();
  await expect(page.locator(".xterm-rows")).toContainText(/[$#] /);
  await page.keyboard.type("printf '\\33[38;2;1;200;3m%s\\n' $((6 * 7))-$(hostname); exit 3\n");
  await expect(page.locator(".xterm-rows").getByText("42-redis-0")).toHaveCSS("color", "rgb(1, 200, 3)");
  await expect(page.getByRole("main")).toContainText("exited with code 3");
});

test("hostile output is text, and a flood of it doesn't hang the tab", async ({ page, open }) => {
  // Each round has 100,000 lines.
  run("noisy", `while :; do seq 100000; printf '\\33[31m${HOSTILE}\\n'; sleep 1; done`);
  await open("tasks/noisy-0/logs");
  await page.getByLabel("Search the log").fill("onerror");
  await expect(page.getByRole("log")).toContainText(`␛[31m${HOSTILE}`);
  await page.getByLabel("Search the log").fill("");
  await expect(page.getByRole("log")).toContainText("The last 500 of 10,000 lines");
  ctl("delete workload noisy");
  // The event has the name of the program, up to a space or an equals sign.
  expect(() => ctl("exec redis-0 -- <img/src/onerror>")).toThrow();
  await page.getByRole("link", { name: "Events" }).click();
  await expect(page.getByRole("table")).toContainText("<img/src/onerror>");
  await expect(page.locator("main img")).toHaveCount(0);
});

test("a hidden tab closes its log stream, and resumes it without a gap or a repeat", async ({ page, open }) => {
  onlyInFullRun();
  run("ticker", "i=0; while usleep 100000; do echo $((i += 1)); done");
  await open("tasks/ticker-0/logs");
  const lines = page.getByRole("log").locator("div > span");
  await expect(lines.first()).toHaveText("1");
  const setHidden = (value: boolean) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  };
  const closed = page.waitForEvent("requestfailed", (request) => request.url().includes("logs?"));
  await page.evaluate(setHidden, true);
  await closed;
  const before = await lines.count();
  await page.evaluate(setHidden, false);
  await expect.poll(() => lines.count()).toBeGreaterThan(before + 10);
  const shown = await lines.allTextContents();
  expect(shown).toEqual(shown.map((_, index) => String(index + 1)));
  ctl("delete workload ticker");
});

test("a viewer can change nothing", async ({ page }) => {
  ctl("user add viewer --role viewer");
  const token = ctl("token create viewer");
  await page.goto("https://10.77.0.1:7000/");
  await page.getByLabel("Token or link").fill(token);
  await button(page, "Log in").click();
  await expect(tile(page, nodeOf("redis-0"), "redis-0")).toHaveAttribute("draggable", "false");
  // A link neither replaces the login, nor puts its own text into a command.
  ctl("namespace create shop");
  await page.goto("https://10.77.0.1:7000/ui/tasks/redis-0/logs?container=%1Bx#token=other");
  await expect(page.locator(".command code")).toHaveText("clusterctl logs redis-0 -n default --follow");
  for (const path of ["", "nodes/node-1", "workloads/redis", "tasks/redis-0", "balancer"]) {
    await page.goto(`https://10.77.0.1:7000/ui/${path}`);
    await expect(page.getByRole("button", { name: /…$/, disabled: true }).first()).toBeVisible();
    await expect(page.getByRole("button", { name: /…$/, disabled: false })).toHaveCount(0);
  }
  const drain = (token: string) =>
    fetch("/v1/nodes/node-1:drain", { method: "POST", headers: { Authorization: `Bearer ${token}` } }).then(
      ({ status }) => status,
    );
  expect(await page.evaluate(drain, token)).toBe(403);
});

test("another origin can't use the API, not even with the token", async ({ browser, ui }) => {
  const server = createServer((_, response) => response.end("a task's page")).listen(0, "127.0.0.1");
  await once(server, "listening");
  const page = await browser.newPage();
  await page.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`);
  const attack = async ([origin, token]: string[]) => {
    await fetch(`${origin}/v1/nodes/node-3:cordon`, { method: "POST", mode: "no-cors", credentials: "include" });
    const read = fetch(`${origin}/v1/nodes`, { headers: { Authorization: `Bearer ${token}` } });
    const socket = new WebSocket(`${origin!.replace("http", "ws")}/v1/nodes:watch`, ["dray", `bearer.${token}`]);
    const opened = new Promise((resolve, reject) => Object.assign(socket, { onopen: resolve, onerror: reject }));
    return (await Promise.allSettled([read, opened])).map(({ status }) => status);
  };
  expect(await page.evaluate(attack, [ui.link.origin, ui.link.hash.replace("#token=", "")])).toEqual([
    "rejected",
    "rejected",
  ]);
  expect(JSON.parse(ctl("get node node-3 -o json")).cordoned).toBe(false);
  expect((await fetch(`${ui.link.origin}/v1/nodes`)).status).toBe(401);
  await page.close();
  server.close();
});

test("the link of `clusterctl ui` expires, with its streams, and a fixed port gets a new origin", async () => {
  const ui = await startUi("--ttl", "3s", "--port", "7070");
  const headers = { Authorization: `Bearer ${ui.link.hash.replace("#token=", "")}` };
  try {
    expect(ui.link.host).toMatch(/^\w+\.localhost:7070$/);
    await (await fetch("http://127.0.0.1:7070/v1/nodes:watch", { headers })).text();
    expect((await ui.nextLink()).hash).not.toBe(ui.link.hash);
    expect((await fetch("http://127.0.0.1:7070/v1/nodes", { headers })).status).toBe(401);
  } finally {
    await ui.stop();
  }
});

test("the page outlives the leader, and works with the keyboard", async ({ page, open }) => {
  onlyInFullRun();
  const source = nodeOf("redis-0");
  const { id } = JSON.parse(ctl("cluster status -o json")).schedulers.find(({ leader }: { leader: boolean }) => leader);
  const checked = page.waitForResponse((response) => response.url().endsWith("/v1/cluster"));
  await open("");
  await checked;
  await tile(page, source, "redis-0").focus();
  // The first scheduler is the one that `clusterctl ui` uses.
  for (const victim of new Set([id, 1])) {
    ctl(`local kill scheduler-${victim}`);
    await expect(page.locator(".banner")).toHaveText(`Degraded: scheduler ${victim} is unreachable.`);
    ctl(`local start scheduler-${victim}`);
    await expect(page.locator(".banner")).toBeHidden();
  }
  await page.keyboard.press("m");
  await page.getByRole("dialog").getByRole("combobox").selectOption(otherThan(source));
  await expect(page.getByRole("dialog")).toContainText(`to ${otherThan(source)}, with its memory`);
  await button(page, "Migrate").press("Enter");
  await expect(page.getByRole("dialog")).toContainText("Migrated to");
  await page.keyboard.press("Escape");
  await expect(tile(page, otherThan(source), "redis-0")).toBeVisible();
});
