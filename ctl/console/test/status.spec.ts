// Breaks a cluster of three schedulers and three nodes step by step, and checks that the console says so.
import type { Page } from "@playwright/test";
import { ctl, expect, expectAccessible, nodeOf, run, test } from "./fixtures";

test.describe.configure({ mode: "serial" });
// Chromium logs each watch that a scheduler without a leader refuses.
test.use({ expectedErrors: /WebSocket handshake: Unexpected response code: 503/ });

const row = (page: Page, name: string) => page.getByRole("row", { name: new RegExp(`^${name} `) });
const capture = (page: Page, name: string) => page.screenshot({ path: `../../target/console/status-${name}.png` });

function startJob(name: string, command: string) {
  const template = { restart: { mode: "never" }, containers: [{ image: "busybox:1", command: [command] }] };
  const spec = { type: "job", template };
  ctl("apply -f - --no-wait", JSON.stringify({ apiVersion: "dray/v1", kind: "Workload", metadata: { name }, spec }));
}

test("a job counts its completions", async ({ page, open }) => {
  startJob("works", "true");
  startJob("fails", "false");
  await open("workloads");
  await expect(row(page, "works")).toContainText("Succeeded1 of 1");
  await expect(row(page, "fails")).toContainText("Failed0 of 1");
  await capture(page, "jobs");
  ctl("delete workload works fails");
});

test("silent nodes stop replication, leave gaps in charts, and aren't ready", async ({ page, open }) => {
  const volumes = [{ name: "data", mountPath: "/data", size: "16Mi", replicas: 2, replicationInterval: "5s" }];
  ctl("cordon node-3");
  run("db", "exec sleep 9999", { container: { volumes } });
  ctl("migrate db-0");
  const node = nodeOf("db-0");
  await open("volumes");
  await expect(row(page, "db-0/data").locator(".badge.good")).toBeVisible();

  ctl(`local disconnect ${node}`);
  ctl("local disconnect node-3");
  await expect(row(page, "db-0/data")).toContainText(`Stopped ${node}, which stores the volume, is silent`);
  await expect(page.locator(".badge.good")).toHaveCount(0);
  await capture(page, "volumes");

  await open("tasks/db-0");
  await expect(page.getByRole("main")).toContainText(`The charts are incomplete: no response from ${node}`);
  await capture(page, "task");

  await open("");
  await expect(page.locator(".summary")).toContainText("Nodes ready1 of 3");
  await expect(page.locator(".banner")).toContainText("1 of 3 nodes ready");
  await capture(page, "nodes");
});

test("without a leader, the page is grey and says its age", async ({ page, open }) => {
  await page.setViewportSize({ width: 1360, height: 420 });
  await open("");
  await expect(page.locator(".banner")).toContainText("Degraded");
  await expect(page.locator(".nodes")).toHaveCSS("filter", "none");

  ctl("local kill scheduler-2");
  ctl("local kill scheduler-3");
  await expect(page.locator(".banner")).toContainText(/What you see is at least \d+s old/);
  await expect(page.locator(".nodes")).toHaveCSS("filter", "grayscale(1)");
  await expectAccessible(page);
  await page.getByText("All migrations").scrollIntoViewIfNeeded();
  await expect(page.locator(".banner")).toBeInViewport();
  await capture(page, "outdated");

  ctl("local start scheduler-2");
  ctl("local start scheduler-3");
  for (const node of ["node-1", "node-2", "node-3"]) ctl(`local reconnect ${node}`);
  await expect(page.locator(".banner")).toBeHidden();
  await expect(page.locator(".nodes")).toHaveCSS("filter", "none");
});
