// Reports how long the list of 10,000 volumes takes to become usable, to load completely, and to be searched.
//
// The manager is stopped, so that the benchmark measures the UI and the API server but not the controllers. Each volume gets the
// status of a real one, so that the objects have a realistic size.
import { expect, test } from "@playwright/test";
import { Cluster } from "./cluster";

const VOLUMES = 10_000;
const CONCURRENCY = 32;
const RUNS = 3;

test(`list ${VOLUMES} volumes`, async ({ page }) => {
  test.setTimeout(1_800_000);
  const cluster = new Cluster();
  try {
    await cluster.start(1);
    const [{ apiVersion, kind, spec, status }] = await cluster.json(
      "volume",
      "create",
      "volume-00000",
      "--size",
      "4MiB",
      "--replicas",
      "1",
    );
    cluster.signal("run/node-1-manager.pid", "SIGKILL");
    const link = await cluster.link();
    const { origin } = new URL(link);
    await page.goto(link);
    await expect(page.getByRole("heading", { name: "Dashboard" })).toBeVisible();
    const token = await page.evaluate(() => sessionStorage.getItem("addax-token"));
    await page.goto("about:blank");

    const send = async (method: string, path: string, body: object) => {
      const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
      const url = `${origin}/apis/addax.io/v1alpha1/namespaces/addax-system/volumes${path}`;
      const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
      if (!response.ok) throw new Error(`${method} ${url} failed: ${await response.text()}`);
      return response.json();
    };
    const names = Array.from(
      { length: VOLUMES - 1 },
      (_, index) => `volume-${String(index + 1).padStart(5, "0")}`,
    ).values();
    const createVolumes = async () => {
      for (const name of names)
        await send("PUT", `/${name}/status`, {
          ...(await send("POST", "", { apiVersion, kind, metadata: { name }, spec })),
          status,
        });
    };
    await Promise.all(Array.from({ length: CONCURRENCY }, createVolumes));

    /** Returns the milliseconds since the start of the navigation at which the page contains the text. */
    const shown = async (text: string) =>
      Math.round(
        (await (
          await page.waitForFunction((text) => document.body.textContent!.includes(text) && performance.now(), text)
        ).jsonValue()) as number,
      );
    for (let run = 1; run <= RUNS; run++) {
      await page.goto(`${origin}/#/volumes`, { waitUntil: "commit" });
      const usable = await shown("volume-00001");
      const complete = await shown(`of ${VOLUMES.toLocaleString("en-US")}`);
      const typed = await shown("Volumes");
      await page.getByLabel("Search volumes").fill("volume-09999");
      const search = (await shown("volume-09999")) - typed;
      console.log(`run ${run}: usable after ${usable} ms, complete after ${complete} ms, search in ${search} ms`);
      await page.goto("about:blank");
    }
  } finally {
    await cluster.stop();
  }
});
