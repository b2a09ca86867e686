// Checks every view with axe-core, in both themes and at the width of a phone, and saves screenshots in target/console.
import type { Page } from "@playwright/test";
import { button, ctl, expect, expectAccessible, nodeOf, run, test, tile } from "./fixtures";

const [DESKTOP, PHONE] = [
  { width: 1360, height: 860 },
  { width: 390, height: 844 },
];
const IDLE =
  'i=0; while :; do echo "GET /items/$((i += 7)) 200"; [ $((i % 5)) = 0 ] && echo "slow query" >&2; sleep 1; done';
const BUSY = "timeout 900 sh -c 'while :; do :; done'; exec sleep 9999";
const HOARDING = "dd if=/dev/zero bs=455M count=1 iflag=fullblock | sleep 9999";
const resources = (cpu: string, memory: string, limit?: string) => ({
  resources: { requests: { cpu, memory }, limits: { cpu: limit } },
});

async function capture(page: Page, name: string) {
  for (const [variant, colorScheme, size] of [
    ["dark", "dark", DESKTOP],
    ["phone", "light", PHONE],
    ["light", "light", DESKTOP],
  ] as const) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(size);
    await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
    await expectAccessible(page);
    expect
      .soft(await page.evaluate(() => document.documentElement.scrollWidth), `width of ${name}`)
      .toBeLessThanOrEqual(size.width);
    await page.screenshot({ path: `../../target/console/${name}-${variant}.png` });
  }
}

/** Waits until a migration pays off again: during a capture, the browser takes CPU time from the busy tasks. */
const waitForContention = () =>
  expect.poll(() => ctl("rebalance --dry-run"), { timeout: 120_000 }).not.toContain("no migrations planned");

test.setTimeout(600_000);

test("an empty cluster, and the login", async ({ page, open, ui }) => {
  await page.goto(ui.link.origin);
  await capture(page, "login");
  await open("workloads");
  await expect(page.getByText("No workloads yet")).toBeVisible();
  await capture(page, "empty");
});

test("a suggestion relieves a contended node", async ({ page, open }) => {
  ctl("apply -f ../../examples/redis.yaml");
  run("web", IDLE, { replicas: 5, container: resources("20m", "48Mi") });
  run("api", `${IDLE} # v1`, { replicas: 3, container: resources("30m", "64Mi") });
  run("api", IDLE, { replicas: 3, container: resources("30m", "64Mi") });
  const volumes = [{ name: "data", mountPath: "/data", size: "64Mi", replicas: 2, replicationInterval: "10s" }];
  run("db", IDLE, { container: { volumes, ...resources("50m", "128Mi") } });
  ["node-2", "node-3"].forEach((node) => ctl(`cordon ${node}`));
  run("encoder", BUSY, { container: resources("20m", "32Mi", "170m") });
  run("indexer", BUSY, { container: resources("20m", "32Mi", "130m") });
  run("search", BUSY, { container: resources("20m", "32Mi", "220m") });
  ["node-2", "node-3"].forEach((node) => ctl(`uncordon ${node}`));
  ctl("rebalance settings --mode suggest");
  await open("balancer");
  await expect(button(page, "Apply…").first()).toBeVisible({ timeout: 300_000 });
  await capture(page, "suggestion");
  await button(page, "Apply…").first().click();
  await expect(page.getByRole("dialog")).toContainText("can migrate from node-1");
  await capture(page, "preflight");
  await page.getByRole("dialog").getByRole("button", { name: "Close" }).click();
  await page.getByRole("link", { name: "Cluster" }).click();
  await expect(tile(page, "node-1", "search-0")).toContainText(/\dm/);
  await capture(page, "cluster");
  await waitForContention();
  await button(page, "Rebalance…").click();
  await capture(page, "rebalance");
  await waitForContention();
  await button(page, "Rebalance").click();
  await expect(page.locator(".arrows > path").first()).toHaveAttribute("d", /^M/);
  await page.screenshot({ path: "../../target/console/migrating.png" });
  await expect(page.getByRole("table")).toContainText("Succeeded");
});

test("a node's page has the contention of its card, and a deleted task has no suggestion", async ({ page, open }) => {
  ["node-1", "node-2"].forEach((node) => ctl(`cordon ${node}`));
  for (const name of ["left", "right"]) run(name, HOARDING, { container: resources("20m", "32Mi") });
  ["node-1", "node-2"].forEach((node) => ctl(`uncordon ${node}`));
  await open("");
  await expect(page.getByRole("region", { name: "node-3" })).toContainText(/Ready, (Contended|Saturated)/);
  await open("nodes/node-3");
  await expect(page.locator(".page-title")).toContainText(/Ready, (Contended|Saturated)/);

  await open("balancer");
  const rows = page.getByRole("group", { name: "Suggestions" }).getByRole("row", { name: /^task\/(left|right)-0/ });
  await expect(rows.first()).toBeVisible({ timeout: 300_000 });
  ctl("delete workload left right");
  await expect(rows).toHaveCount(0);
});

test("every view", async ({ page, open }) => {
  run("crash", "echo 'no such database' >&2; exit 1", { flags: "--no-wait" });
  const { metadata, task } = JSON.parse(ctl("get migrations -o json")).items[0];
  const views = {
    node: "nodes/node-1",
    workloads: "workloads",
    workload: "workloads/api",
    failing: "workloads/crash",
    task: `tasks/${task}`,
    logs: "tasks/web-0/logs?q=",
    migrations: "migrations",
    migration: `migrations/${metadata.name}`,
    volumes: "volumes",
    events: "events",
    missing: "tasks/gone-0",
    balancer: "balancer",
    editor: "workloads/redis/manifest",
  };
  for (const [name, path] of Object.entries(views)) {
    await open(path);
    await expect(page.getByRole("heading", { level: 1 })).not.toHaveText("Dray");
    await capture(page, name);
  }
  const editor = page.getByRole("textbox", { name: "Manifest" });
  await editor.fill((await editor.inputValue()).replace("200mb", "220mb"));
  await button(page, "Review…").click();
  await expect(page.getByRole("dialog")).toContainText("220mb");
  await capture(page, "diff");
  await button(page, "Apply").click();
  await expect(page.getByRole("heading", { name: "History" })).toBeVisible();
  await open(`nodes/${nodeOf("db-0")}`);
  await button(page, "Drain…").click();
  await capture(page, "drain");
  await open("tasks/web-0/terminal");
  await button(page, "Open a terminal").click();
  await expect(page.locator(".xterm-rows")).toContainText("#");
  await page.keyboard.type("ls -l --color /\n");
  await capture(page, "terminal");
  ctl("delete workload crash");
});
