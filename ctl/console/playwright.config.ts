// tests/e2e/tests/e2e/console.rs starts a cluster for each file of tests, and runs it.
import { existsSync } from "node:fs";
import { resolve } from "node:path";
import { defineConfig } from "@playwright/test";

// On Ubuntu, `make console-tools` unpacks Debian's Chromium.
const unpacked = resolve("../../target/tools/bin/chromium");

export default defineConfig({
  testDir: "test",
  outputDir: "../../target/console/failures",
  workers: 1,
  maxFailures: 3,
  timeout: 180_000,
  expect: { timeout: 45_000 },
  reporter: "list",
  use: {
    actionTimeout: 45_000,
    viewport: { width: 1360, height: 860 },
    screenshot: "only-on-failure",
    ignoreHTTPSErrors: true,
    launchOptions: { executablePath: existsSync(unpacked) ? unpacked : "/usr/bin/chromium", args: ["--disable-gpu"] },
  },
});
