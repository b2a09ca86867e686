// The console with 5,000 hollow nodes and 50,000 tasks. Prints how long it takes, and asserts only that it works.
import { ctl, expect, run, test } from "./fixtures";

test("5,000 nodes", async ({ page, open }) => {
  test.setTimeout(1_200_000);
  ctl("local up --isolated --hollow 5000 --timeout 10m");
  const readyNodes = () => ctl("get nodes --no-headers").match(/ Ready /g)?.length;
  await expect.poll(readyNodes, { timeout: 600_000, intervals: [5000] }).toBe(5001);
  ctl("local status");
  for (let index = 0; index < 50; index++)
    run(`app-${index}`, "sleep 9999", {
      replicas: 1000,
      container: { resources: { requests: { cpu: "100m", memory: "128Mi" } } },
      flags: "--no-wait",
    });
  const timed = async (what: string, action: () => Promise<unknown>) => {
    const started = performance.now();
    await action();
    console.log(`${what}: ${Math.round(performance.now() - started)} ms`);
  };
  await expect
    .poll(() => ctl("get workloads --no-headers").match(/1000\/1000/g)?.length, { timeout: 600_000, intervals: [5000] })
    .toBe(50);
  await timed("first screen", async () => {
    await open("");
    await expect(page.locator(".summary")).toContainText("5,001");
    await expect(page.locator("a.tile").first()).toBeVisible();
  });
  await page.evaluate(() => {
    const record = (list: PerformanceObserverEntryList) =>
      list
        .getEntries()
        .forEach(({ duration }) => (sessionStorage.longest = Math.max(duration, sessionStorage.longest ?? 0)));
    new PerformanceObserver(record).observe({ type: "longtask" });
  });
  await page.waitForTimeout(12_000);
  await page.screenshot({ path: "../../target/console/large.png" });
  await timed("filter", async () => {
    await page.getByLabel("Filter nodes").fill("4999");
    await expect(page.locator(".node")).toHaveCount(1);
    await expect(page.locator("a.tile, .none").first()).toBeVisible();
  });
  await timed("workload", async () => {
    await page.getByRole("link", { name: "Workloads" }).click();
    await page.getByRole("link", { name: "app-7", exact: true }).click();
    await expect(page.getByText("1–50 of 1,000")).toBeVisible();
  });
  console.log(`longest time without responding: ${await page.evaluate(() => sessionStorage.longest ?? "under 50")} ms`);
  ctl(`delete workload ${Array.from({ length: 50 }, (_, index) => `app-${index}`).join(" ")}`);
});
