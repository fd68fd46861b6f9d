// Runs the browser tests and the benchmark with the system's Chromium. Each starts its own local cluster; see tests/cluster.ts.
// The unit tests need neither.
import { execSync } from "node:child_process";
import { defineConfig } from "@playwright/test";

export default defineConfig({
  testDir: "tests",
  workers: 1,
  // The tests share one cluster and build on each other, so the tests after a failure would not be meaningful.
  maxFailures: 1,
  timeout: 300_000,
  expect: { timeout: 90_000 },
  reporter: "list",
  projects: [
    { name: "tests", testMatch: "*.test.ts" },
    { name: "unit", testMatch: "*.unit.ts" },
    { name: "bench", testMatch: "*.bench.ts" },
  ],
  use: {
    actionTimeout: 60_000,
    viewport: { width: 1440, height: 900 },
    contextOptions: { reducedMotion: "reduce" },
    launchOptions: {
      executablePath: process.env.CHROMIUM ?? execSync("command -v chromium || true", { encoding: "utf8" }).trim(),
      args: ["--disable-background-networking", "--disable-component-update", "--disable-quic", "--disable-gpu"],
    },
  },
});
