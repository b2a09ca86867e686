import { test as base, expect, type Page } from "@playwright/test";
import axe from "axe-core";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";

export { expect };

const CLUSTERCTL = process.env.CLUSTERCTL!;

export const ctl = (line: string, input?: string) =>
  execFileSync(CLUSTERCTL, line.split(" "), { input, encoding: "utf8", stdio: "pipe", maxBuffer: 1 << 28 }).trim();

export const nodeOf = (task: string) => JSON.parse(ctl(`get task ${task} -o json`)).node as string;

/** Runs a shell script as a workload, and waits until it is ready. */
export function run(name: string, script: string, { replicas = 1, container = {}, flags = "" } = {}) {
  const containers = [{ image: "busybox:1", command: ["sh", "-c", script], ...container }];
  const spec = { replicas, update: { minReady: "0s" }, template: { terminationGracePeriod: "0s", containers } };
  ctl(
    `apply -f - ${flags}`.trim(),
    JSON.stringify({ apiVersion: "dray/v1", kind: "Workload", metadata: { name }, spec }),
  );
}

/** Starts `clusterctl ui`. */
export async function startUi(...flags: string[]) {
  const child = spawn(CLUSTERCTL, ["ui", "--no-browser", ...flags], { stdio: ["ignore", "pipe", "ignore"] });
  const links = createInterface(child.stdout)[Symbol.asyncIterator]();
  const nextLink = async () => new URL((await links.next()).value!);
  return { link: await nextLink(), nextLink, stop: () => (child.kill(), once(child, "exit")) };
}

type Ui = Awaited<ReturnType<typeof startUi>>;

/** `open` shows a view, logged in. A test fails if its page throws, or violates the content security policy. */
export const test = base.extend<{ open: (path: string) => Promise<unknown>; expectedErrors: RegExp }, { ui: Ui }>({
  expectedErrors: [/^$/, { option: true }],
  ui: [
    async ({}, use) => {
      const ui = await startUi();
      await use(ui);
      await ui.stop();
    },
    { scope: "worker" },
  ],
  open: ({ page, ui }, use) => use((path) => page.goto(`${ui.link.origin}/ui/${path}${ui.link.hash}`)),
  page: async ({ page, expectedErrors }, use) => {
    const errors: string[] = [];
    page.on("pageerror", (error) => errors.push(String(error.stack)));
    page.on(
      "console",
      (message) => /Content Security|Trusted|Error\b/.test(message.text()) && errors.push(message.text()),
    );
    await use(page);
    expect(errors.filter((error) => !expectedErrors.test(error))).toEqual([]);
  },
});

export async function expectAccessible(page: Page) {
  await expect(page.getByRole("status", { name: "Loading" })).toHaveCount(0);
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() =>
    (window as unknown as { axe: typeof axe }).axe.run({ preload: false }),
  );
  const found = violations.flatMap(({ id, nodes }) =>
    nodes.map(({ html, failureSummary }) => `${id}: ${html} ${failureSummary}`),
  );
  expect.soft(found, page.url()).toEqual([]);
}

export const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
export const tile = (page: Page, node: string, task: string) =>
  page.getByRole("region", { name: node, exact: true }).getByRole("link", { name: new RegExp(`^${task}`) });
