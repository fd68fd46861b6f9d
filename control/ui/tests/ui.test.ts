// Drives the UI against a real three-node cluster. The tests run in order, and each continues from the state of the previous one.
//
// If SCREENSHOTS names a directory, every page that is checked for accessibility is also saved there in both themes, and at
// the width of a phone.
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { gunzipSync } from "node:zlib";
import AxeBuilder from "@axe-core/playwright";
import { type Page, expect, test } from "@playwright/test";
import { Cluster } from "./cluster";

const HOST = "nqn.2026-11.io.addax:host:db-1";
const VOLUMES = "/apis/addax.io/v1alpha1/namespaces/addax-system/volumes";
const SECRETS = "/api/v1/namespaces/addax-system/secrets";
const NEW_VOLUME = {
  apiVersion: "addax.io/v1alpha1",
  kind: "Volume",
  metadata: { name: "intruder" },
  spec: { size: "4Mi" },
};
const PHONE = { width: 390, height: 844 };
const { SCREENSHOTS } = process.env;

let cluster: Cluster;
let page: Page;
let origin: string;
const pageErrors: string[] = [];

test.describe.configure({ mode: "serial" });

test.beforeAll(async ({ browser }) => {
  test.setTimeout(300_000);
  cluster = new Cluster();
  await cluster.start(3);
  origin = new URL(await cluster.link()).origin;
  page = await (await browser.newContext()).newPage();
  page.on("pageerror", (error) => pageErrors.push(error.message));
  page.on(
    "console",
    (message) => message.text().includes("Content Security Policy") && pageErrors.push(message.text()),
  );
});
test.afterEach(() => expect(pageErrors).toEqual([]));
test.afterAll(async () => {
  test.setTimeout(300_000);
  await cluster.stop();
});

const open = (path: string, on = page) => on.goto(`${origin}/#${path}`);
const button = (name: string, on = page) => on.getByRole("button", { name, exact: true });
const heading = (name: string, on = page) => on.getByRole("heading", { level: 1, name });
const region = (name: string) => page.getByRole("region", { name, exact: true });
const row = (text: string) =>
  page.getByRole("row").filter({ has: page.getByRole("cell", { name: text, exact: true }) });
const dialog = () => page.getByRole("dialog");
const volumeNames = () => page.getByRole("table").locator("[data-title=Name]");
const problems = () => page.getByRole("article");
const status = () => page.getByRole("status", { name: "Volume status" });
const replicas = () => page.getByRole("group", { name: /^Replica on/ });
const volume = async (name: string) => (await cluster.json("volume", "show", name))[0];
const bearer = async (on: Page) => ({
  Authorization: `Bearer ${await on.evaluate(() => sessionStorage.getItem("addax-token"))}`,
});

async function choose(subject: string, item: string) {
  await button(`Actions for ${subject}`).click();
  await page.getByRole("menuitem", { name: item, exact: true }).click();
}

async function fill(fields: Record<string, string>) {
  for (const [label, value] of Object.entries(fields)) {
    const input = dialog().getByLabel(new RegExp(`^${label}( \\*)?$`));
    const type = await input.evaluate((element: HTMLInputElement) => element.type);
    if (type === "select-one") await input.selectOption(value);
    else if (type === "checkbox") await input.check();
    else await input.fill(value);
  }
}

/** Fills the open dialog, checks the command that it shows, and submits it. */
async function submit(command: string, fields: Record<string, string> = {}, confirm?: string) {
  await fill(fields);
  await expect(dialog().locator("pre")).toHaveText(command);
  const submitButton = dialog().locator("[type=submit]");
  if (confirm) {
    await expect(submitButton).toBeDisabled();
    await dialog().getByLabel("to confirm").fill(confirm);
  }
  await submitButton.click();
  await expect(dialog().locator("form:not(:has([role=alert]))")).toHaveCount(0);
  expect(await dialog().getByRole("alert").allTextContents()).toEqual([]);
  await dismissNotifications();
}

// A notification can cover a control, and it stays while the pointer is over it.
async function dismissNotifications() {
  await page.evaluate(() =>
    document.querySelectorAll<HTMLElement>("[aria-label=Dismiss]").forEach((close) => close.click()),
  );
  await expect(button("Dismiss")).toHaveCount(0);
}

/** Returns the elements that extend beyond the screen, or whose contents are clipped, scroll sideways or leave their tree row. */
const overflowing = () =>
  page.evaluate(() => {
    const { clientWidth, scrollWidth } = document.documentElement;
    const found = [...document.querySelectorAll("header *, main *, [role=dialog] *")].filter((element) => {
      const box = element.getBoundingClientRect();
      // Text for screen readers is clipped on purpose, and an input scrolls its value.
      if (box.width <= 1 || element.matches("input, select, [role=progressbar]")) return false;
      const treeRow = element.parentElement!.closest(".tree li")?.getBoundingClientRect();
      if (treeRow && (box.top < treeRow.top - 1 || box.bottom > treeRow.bottom + 1)) return true;
      // A margin may be negative on purpose, so only text and clipped contents must fit their element.
      const hasText = [...element.childNodes].some((child) => child instanceof Text);
      const mustFit = element.clientWidth > 0 && (hasText || getComputedStyle(element).overflowX !== "visible");
      return box.left < -1 || box.right > clientWidth + 1 || (mustFit && element.scrollWidth > element.clientWidth + 1);
    });
    const page = scrollWidth > clientWidth ? [`the page is ${scrollWidth} px wide`] : [];
    return [...page, ...found.map((element) => element.outerHTML.slice(0, 200))];
  });

async function checkPhoneWidth(name: string) {
  const desktop = page.viewportSize()!;
  await page.setViewportSize(PHONE);
  // The charts follow the new width asynchronously.
  await expect.poll(overflowing, `${name} at ${PHONE.width} px`).toEqual([]);
  if (SCREENSHOTS) {
    // The option `fullPage` resizes the page during the capture, which clears the charts.
    const height = await page.evaluate(() => document.documentElement.scrollHeight);
    if (!(await dialog().count())) await page.setViewportSize({ ...PHONE, height });
    await page.screenshot({ path: join(SCREENSHOTS, `${name}-phone.png`) });
  }
  await page.setViewportSize(desktop);
}

/** Checks the accessibility of the current page in both themes, and its layout on a phone. */
async function checkAppearance(name: string) {
  await expect(page.getByText(/^Loading/)).toHaveCount(0);
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    await expect(page.locator("html")).toHaveAttribute("data-mantine-color-scheme", colorScheme);
    // The legacy mode does not open a second page for each analysis, which saves most of its time.
    const axe = new AxeBuilder({ page }).setLegacyMode().options({ resultTypes: ["violations"] });
    // The themes differ only in their colors.
    const { violations } = await (
      colorScheme === "dark" ? axe.withRules(["color-contrast", "link-in-text-block"]) : axe
    ).analyze();
    const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
    const findings = serious.flatMap(({ id, nodes }) =>
      nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`),
    );
    expect(findings, `${name} in the ${colorScheme} theme`).toEqual([]);
    if (SCREENSHOTS) await page.screenshot({ path: join(SCREENSHOTS, `${name}-${colorScheme}.png`) });
  }
  await checkPhoneWidth(name);
}

/** Returns the arguments with which addax-perf connects to the volume `data`, using the keys that the UI generated. */
async function perfTarget() {
  const [{ name }] = await cluster.json("host-secret", "ls");
  await cluster.addax("host-secret", "export", name, "--to", cluster.root);
  const { traddr, trsvcid, nqn } = (await volume("data")).status.endpoint;
  const key = join(cluster.root, name);
  return [
    "run",
    "--no-pin",
    "--target",
    `${traddr}:${trsvcid}`,
    "--nqn",
    nqn,
    "--host-nqn",
    HOST,
    "--dhchap-secret-file",
    `${key}.dhchapKey`,
    "--dhchap-ctrl-secret-file",
    `${key}.dhchapCtrlrKey`,
  ];
}

const write = async (size: string) =>
  cluster.run("addax-perf", [...(await perfTarget()), "--rw", "write", "--bs", "128k", "--qd", "4", "--size", size]);

test("no request works without login", async ({ request }) => {
  const requests = [
    ["GET", VOLUMES],
    ["POST", VOLUMES],
    ["GET", SECRETS],
    ["GET", "/ui/session"],
    ["POST", "/ui/watch"],
    ["GET", "/ui/status"],
    ["GET", "/ui/status/data"],
    ["GET", "/ui/stats"],
    ["GET", "/ui/stats/data"],
    ["POST", "/ui/support-bundle"],
  ];
  for (const [method, path] of requests) {
    for (const headers of [undefined, { Authorization: "Bearer guessed" }]) {
      const response = await request.fetch(origin + path, {
        method,
        headers,
        data: method === "POST" ? [] : undefined,
      });
      expect(response.status(), `${method} ${path}`).toBe(401);
    }
  }
  await open("/volumes");
  await expect(heading("Log in")).toBeVisible();
  await checkAppearance("login");
});

test("a link logs in once", async ({ page: other }) => {
  const link = await cluster.link();
  await page.goto(link);
  await expect(heading("Dashboard")).toBeVisible();
  expect(page.url()).not.toContain("login=");
  await expect(region("Nodes")).toContainText("3 ready");
  await expect(region("Problems")).toContainText("No problem was found.");
  await other.goto(link);
  await expect(other.getByRole("alert")).toContainText("The login link was rejected");
});

test("cross-site requests fail", async ({ page: other, request }) => {
  const token = await bearer(page);
  expect((await request.get(origin + VOLUMES, { headers: token })).status()).toBe(200);
  const foreign: Record<string, string>[] = [
    { Origin: "http://attacker.example" },
    { "Sec-Fetch-Site": "cross-site" },
    { "Sec-Fetch-Site": "same-site" },
  ];
  for (const header of foreign) {
    expect(
      (await request.post(origin + VOLUMES, { headers: { ...token, ...header }, data: NEW_VOLUME })).status(),
    ).toBe(403);
  }
  const site = createServer((_, response) => response.end("another site"));
  await new Promise<void>((listening) => site.listen(0, "127.0.0.1", listening));
  try {
    await other.goto(`http://127.0.0.1:${(site.address() as AddressInfo).port}/`);
    const init = {
      method: "POST",
      headers: { ...token, "Content-Type": "application/json" },
      body: JSON.stringify(NEW_VOLUME),
    };
    const outcome = await other.evaluate(
      ({ url, init }) =>
        fetch(url, init).then(
          () => "sent",
          () => "blocked",
        ),
      { url: origin + VOLUMES, init },
    );
    expect(outcome).toBe("blocked");
  } finally {
    site.close();
  }
  expect(await cluster.json("volume", "ls")).toEqual([]);
});

test("create a volume with the keyboard, and attach it", async () => {
  await open("/volumes");
  await expect(page.getByText("There are no volumes.")).toBeVisible();
  await button("Create volume").press("Enter");
  await expect(dialog().getByLabel("Name")).toBeFocused();
  await page.keyboard.type("data");
  await page.keyboard.press("Tab");
  await page.keyboard.type("64MiB");
  await button("More options").click();
  await checkAppearance("create-volume");
  await submit("addax volume create data --size 64MiB --checksums=true --no-wait", { Checksums: "true" });
  await expect(button("Create volume")).toBeFocused();
  await page.getByRole("link", { name: "data", exact: true }).click();
  await expect(status()).toContainText("detached");

  await button("Attach").click();
  await submit(`addax volume attach data --node node-1 --host-nqn ${HOST}`, { Node: "node-1", "Host NQNs": HOST });
  await expect(status()).toHaveText("attached healthy");
  await expect(replicas()).toHaveText([/in sync/, /in sync/, /in sync/]);
  await write("8M");
  const unauthenticated = [...(await perfTarget()).slice(0, -4), "--no-auth", "--size", "4k"];
  await expect(cluster.run("addax-perf", unauthenticated)).rejects.toThrow(/authentic/i);
});

test("take snapshots and revert", async () => {
  for (const name of ["before-upgrade", "after-upgrade"]) {
    await button("Take snapshot").click();
    await submit(`addax snapshot create data --name ${name} --description 'Schema change'`, {
      Name: name,
      Description: "Schema change",
    });
    await write("4M");
  }
  await button("Detach").click();
  await submit("addax volume detach data", {}, "data");
  await expect(status()).toContainText("detached");
  await choose("before-upgrade", "Revert");
  await submit("addax snapshot revert data before-upgrade", {}, "data");
  const snapshots: { metadata: { name: string }; status: { uuid: string } }[] = await cluster.json("snapshot", "ls");
  const parent = snapshots.find(({ metadata }) => metadata.name === "before-upgrade")!;
  expect((await volume("data")).status.config.snapshots.headParent).toBe(parent.status.uuid);
  await expect(region("Snapshots").getByRole("listitem")).toHaveText([
    /before-upgrade/,
    /after-upgrade/,
    "Volume head",
  ]);

  // The command must find the Secret that the UI generated, instead of generating a second one.
  await cluster.addax("volume", "attach", "data", "--node", "node-1", "--host-nqn", HOST);
  expect(await cluster.json("host-secret", "ls")).toHaveLength(1);
  await expect(status()).toHaveText("attached healthy");
});

test("back up and restore", async () => {
  await open("/backups");
  await button("Add target").click();
  await submit(`addax backup-target create default vfs://${cluster.backupDir}`, { URL: `vfs://${cluster.backupDir}` });
  await expect(region("Backup targets").getByText("available", { exact: true })).toBeVisible();
  await open("/volumes/data");
  await button("Back up").click();
  await submit("addax backup create data --name first", { Name: "first" });
  await expect(row("first")).toContainText("completed");
  await choose("first", "Restore to a new claim");
  await fill({ Claim: "shop/data", "Restore the newest backup of data instead": "true" });
  await expect(dialog().locator("pre")).toHaveText("addax backup restore data/latest --claim shop/data --no-wait");
  await dialog().locator("[type=submit]").click();
  await expect(dialog().getByRole("alert")).toContainText("only Kubernetes");
  await button("Cancel").click();
  await choose("first", "Restore to a new volume");
  await submit("addax volume create restored --from-backup first --replicas 1 --no-wait", {
    Name: "restored",
    Replicas: "1",
  });

  await open("/volumes/restored");
  await expect(region("Details")).toContainText("Restored backupfirst");
  await expect(status()).toContainText("detached");
  await choose("restored", "Restore from backup");
  await submit("addax volume restore restored --from-backup first", { Backup: "first" }, "restored");
  await expect
    .poll(async () => (await volume("restored")).status.restore)
    .toMatchObject({ id: expect.stringMatching(/^ui-/), phase: "restored" });
  await expect(status()).toContainText("detached");
  const [expected, actual] = [join(cluster.root, "backup.raw"), join(cluster.root, "restored.raw")];
  await cluster.addax(
    "backup",
    "export",
    "--target",
    `vfs://${cluster.backupDir}`,
    "--volume",
    "data",
    "--backup",
    "first",
    "--to",
    expected,
  );
  await cluster.addax("volume", "export", "restored", "--to", actual);
  expect(readFileSync(actual).equals(readFileSync(expected))).toBe(true);
});

test("expand a volume", async () => {
  await open("/volumes/data");
  await button("Expand").click();
  await fill({ "New size": "32MiB" });
  await page.keyboard.press("Enter");
  await expect(dialog().getByRole("alert")).toContainText("Enter a larger size");
  await fill({ "New size": "128MiB" });
  await page.keyboard.press("Enter");
  await expect(region("Details")).toContainText("128 MiB");
  await dismissNotifications();
});

test("watch a killed replica rebuild", async () => {
  // The rate limit keeps the rebuild running until the test has seen its progress.
  const setting = "rebuild-bandwidth-per-node-limit";
  await open("/settings");
  await choose(setting, "Edit");
  await submit(`addax setting set ${setting} 1`, { Value: "1" });
  await open("/volumes/data");
  const replica = page.getByRole("group", { name: "Replica on node-2" });
  // A running agent would restart the data plane before the volume becomes degraded.
  cluster.signal("run/node-2-agent.pid", "SIGSTOP");
  try {
    cluster.signal("nodes/node-2/agent/data-plane.pid", "SIGKILL");
    await write("48M");
    await expect(status()).toContainText("degraded");
    await expect(replica).not.toContainText("in sync");
    await open("/");
    await expect(region("Problems")).toContainText(/1 volume is degraded.*: data/);
    await checkAppearance("dashboard-degraded");
    await open("/volumes/data");
  } finally {
    cluster.signal("run/node-2-agent.pid", "SIGCONT");
  }
  await expect(replica.getByRole("progressbar", { name: "Rebuild progress" })).toBeAttached();
  await checkAppearance("volume-rebuilding");
  await cluster.addax("setting", "unset", setting);
  await expect(status()).toHaveText("attached healthy");
  await expect(replicas()).toHaveText([/in sync/, /in sync/, /in sync/]);
});

test("show live statistics", async () => {
  const load = cluster.spawn("addax-perf", [
    ...(await perfTarget()),
    "--rw",
    "randrw",
    "--qd",
    "4",
    "--rate",
    "500",
    "--time",
    "10m",
  ]);
  await expect(page.getByRole("group", { name: "IOPS" })).toContainText(/read [1-9].*write [1-9]/);
  await expect(page.getByRole("group", { name: "Read latency" })).toContainText(/p99 \d/);
  // A screenshot should show filled charts.
  if (SCREENSHOTS) await page.waitForTimeout(55_000);
  await checkAppearance("volume");

  await open("/");
  await expect(region("Cluster I/O").getByRole("group", { name: "IOPS" })).toContainText(/read [1-9].*write [1-9]/);
  await expect(region("Cluster I/O").getByRole("link")).toHaveText(["data"]);
  const isPainted = (canvas: HTMLCanvasElement) =>
    canvas.width > 0 && canvas.getContext("2d")!.getImageData(0, 0, canvas.width, canvas.height).data.some(Boolean);
  await expect.poll(() => region("Cluster I/O").locator("canvas").first().evaluate(isPainted)).toBe(true);
  await checkAppearance("dashboard-io");

  // A node counts only the volumes that it serves, and not the I/O of its replicas.
  await open("/nodes/node-2");
  await expect(page.getByRole("group", { name: "IOPS" })).toContainText(/read 0\s*write 0/);
  await open("/nodes/node-1");
  await expect(page.getByRole("group", { name: "IOPS" })).toContainText(/read [1-9].*write [1-9]/);
  await checkAppearance("node");
  load.kill();
});

test("a node's page shows its disks, volumes and replicas, and edits the node", async () => {
  await open("/nodes");
  await page.getByRole("link", { name: "node-1", exact: true }).click();
  await expect(page.getByRole("status", { name: "Node status" })).toHaveText("ready");
  await expect(region("Disks").getByRole("row")).toHaveText([/Disk/, /node-1\//]);
  await expect(region("Attached volumes").getByRole("link")).toHaveText(["data"]);
  await expect(region("Replicas").getByRole("row", { name: /^data-r-/ })).toContainText("in sync");
  await button("Edit").click();
  await submit("addax node set node-1 --tags ssd", { Tags: "ssd" });
  await expect(region("Details")).toContainText("Tagsssd");
  await open("/nodes/missing");
  await expect(page.getByText("Node missing does not exist.")).toBeVisible();
});

test("long names and messages stay within their rows", async () => {
  const name = "pvc-0a1b2c3d-4e5f-6a7b-8c9d-0e1f2a3b4c5d";
  const description = `${"Taken before the migration of the schema. ".repeat(4)}${"0123456789".repeat(8)}`;
  await cluster.addax("volume", "create", name, "--size", "4MiB", "--replicas", "1");
  await cluster.addax("snapshot", "create", name, "--description", description);
  await open(`/volumes/${name}`);
  await expect(region("Snapshots")).toContainText(description);
  await expect.poll(overflowing).toEqual([]);
  await region("Snapshots").scrollIntoViewIfNeeded();
  await checkAppearance("volume-long-text");
  for (const title of ["Volumes", "Events"]) {
    await open(`/${title.toLowerCase()}`);
    await expect(heading(title)).toBeVisible();
    await checkPhoneWidth(`${title.toLowerCase()}-long-text`);
  }
  await cluster.addax("volume", "rm", name, "--erase", "--yes");
});

test("create and edit a recurring job, and download a support bundle", async () => {
  await open("/jobs");
  await button("Create job").click();
  await submit("addax recurring-job create nightly --schedule '0 3 * * *' --group production --retain 7", {
    Name: "nightly",
    Schedule: "0 3 * * *",
    Groups: "production",
    "Number to keep": "7",
  });
  await choose("nightly", "Suspend");
  await submit("addax recurring-job suspend nightly");
  await expect(row("nightly")).toContainText("suspended");
  await choose("nightly", "Edit");
  await checkAppearance("edit-job");
  await submit(
    "addax recurring-job set nightly --schedule @daily --groups production,test --retain 0 --retain-age 30d",
    {
      Schedule: "@daily",
      Groups: "production, test",
      "Number to keep": "",
      "Maximum age": "30d",
    },
  );
  await expect(row("nightly")).toContainText("for 30d");
  const [{ spec }] = await cluster.json("recurring-job", "list");
  expect(spec).toMatchObject({
    schedule: "@daily",
    groups: ["production", "test"],
    retainSeconds: 30 * 86400,
    suspend: true,
  });
  expect(spec.retain ?? 0).toBe(0);
  await choose("nightly", "Edit");
  await expect(dialog().getByLabel("Maximum age")).toHaveValue("30d");
  await fill({ "Time zone": "Moon" });
  await page.keyboard.press("Enter");
  await expect(dialog().getByRole("alert")).toContainText("Moon");
  await page.keyboard.press("Escape");

  await open("/support");
  await button("Download support bundle").click();
  const [download] = await Promise.all([
    page.waitForEvent("download", { timeout: 120_000 }),
    submit("addax support-bundle"),
  ]);
  expect(gunzipSync(readFileSync(await download.path())).includes("nightly")).toBe(true);
});

test("edit, move and verify a volume, and verify its backup", async () => {
  await open("/volumes/data");
  await choose("data", "Edit");
  await submit("addax volume set data --share-zones=true --iops 50000", {
    "Share zones": "true",
    "IOPS limit": "50000",
  });
  expect((await volume("data")).spec).toMatchObject({ replicaZoneSoftAntiAffinity: true, qos: { iops: 50000 } });
  await choose("data", "Move");
  await submit("addax volume move data --node node-2", { Node: "node-2" });
  await expect(page.getByRole("group", { name: "Engine on node-2" })).toContainText("running");
  await expect(status()).toHaveText("attached healthy");
  await choose("data", "Verify");
  await submit("addax volume verify data --mib-per-second 100", { "Rate limit in MiB/s": "100" });
  await expect(region("Details")).toContainText(/verifying|verified/);
  await choose("data", "Assign jobs");
  await submit("addax recurring-job assign data --job nightly", { Job: "nightly" });
  await expect(region("Details")).toContainText("nightly");
  await choose("first", "Verify");
  await submit("addax backup verify first");
});

test("clone a volume, and create a backing image and a system backup", async () => {
  await cluster.addax("volume", "create", "base", "--size", "4MiB", "--replicas", "1");
  await open("/volumes");
  await choose("base", "Clone");
  await submit("addax volume clone base base-clone --full", { Name: "base-clone", "Full clone": "true" });
  await expect(row("base-clone")).toContainText("detached");
  await open("/images");
  await button("Create image").click();
  await submit("addax backing-image create golden --from-volume base --copies 1", {
    Name: "golden",
    Source: "volume",
    Volume: "base",
    "Minimum copies": "1",
  });
  await expect(row("golden")).toContainText("ready");
  await open("/backups");
  await button("Create system backup").click();
  await submit("addax system-backup create weekly --volume-backups disabled", {
    Name: "weekly",
    "Volume backups": "disabled",
  });
  await expect(row("weekly")).toContainText("completed");
});

test("no page has serious accessibility findings, or overflows on a phone", async () => {
  for (const link of await page.getByRole("navigation").getByRole("link").all()) {
    await link.click();
    const title = await link.innerText();
    await expect(heading(title)).toBeVisible();
    await checkAppearance(title.toLowerCase().replaceAll(" ", "-"));
  }
});

test("the navigation and the session controls work on a phone", async () => {
  const desktop = page.viewportSize()!;
  await page.setViewportSize(PHONE);
  await button("Navigation").click();
  await expect(button("Log out")).toBeInViewport();
  await page.getByRole("navigation").getByRole("link", { name: "Recurring jobs" }).click();
  await choose("nightly", "Run now");
  await expect(dialog().locator("[type=submit]")).toBeInViewport();
  await page.keyboard.press("Escape");
  await page.setViewportSize(desktop);
});

test("a read-only user can change nothing", async ({ page: viewer, request }) => {
  await viewer.goto(await cluster.link("--read-only"));
  await expect(heading("Dashboard", viewer)).toBeVisible();
  await open("/volumes", viewer);
  await expect(button("Create volume", viewer)).toBeDisabled();
  await expect(button("Actions for data", viewer)).toBeDisabled();
  const headers = await bearer(viewer);
  expect((await request.get(`${origin}/ui/status`, { headers })).status()).toBe(200);
  const attempts = [
    request.post(origin + VOLUMES, { headers, data: NEW_VOLUME }),
    request.put(`${origin}${VOLUMES}/data`, { headers, data: await volume("data") }),
    request.patch(`${origin}${VOLUMES}/data`, {
      headers: { ...headers, "Content-Type": "application/merge-patch+json" },
      data: '{"spec":{"size":"1Gi"}}',
    }),
    request.delete(`${origin}${VOLUMES}/restored`, { headers }),
    request.get(origin + SECRETS, { headers }),
    request.post(`${origin}/ui/support-bundle`, { headers }),
    request.post(`${origin}/ui/restore-claim`, { headers, data: { backup: "first", claim: "shop/data" } }),
  ];
  expect((await Promise.all(attempts)).map((response) => response.status())).toEqual(attempts.map(() => 403));
  await cluster.addax("volume", "create", "restored-2", "--size", "4MiB", "--replicas", "1");
  await expect(viewer.getByRole("link", { name: "restored-2" })).toBeVisible();
});

test("delete the volumes that match a search or a filter", async () => {
  await open("/volumes");
  await page.getByLabel("Search volumes").fill("restored");
  await expect(volumeNames()).toHaveText(["restored", "restored-2"]);
  await page.getByLabel("Select all matching volumes").check();
  await button("Delete").click();
  await submit("addax volume rm restored\naddax volume rm restored-2", {}, "2 volumes");
  await expect(region("Trash")).toContainText("restored-2");
  await cluster.addax("trash", "rm", "--all", "--yes");
  await page.getByLabel("Search volumes").clear();
  await expect(volumeNames()).toHaveText(["base", "base-clone", "data"]);
  await page.getByLabel("Filter by state").selectOption("detached");
  await page.getByLabel("Select all matching volumes").check();
  await button("Delete").click();
  await dialog().getByLabel("Erase the data permanently").check();
  await submit("addax volume rm base --erase\naddax volume rm base-clone --erase", {}, "2 volumes");
  await page.getByLabel("Filter by state").selectOption("");
  await expect(volumeNames()).toHaveText(["data"]);
});

test("delete a backing image and a backup", async () => {
  await open("/images");
  await choose("golden", "Delete");
  await submit("addax backing-image delete golden", {}, "golden");
  await expect(page.getByText("There are no backing images.")).toBeVisible();
  await open("/backups");
  await choose("first", "Delete");
  await submit("addax backup rm first", {}, "first");
  await expect(page.getByText("There are no backups.")).toBeVisible();
  expect(await cluster.json("backup", "ls", "--target", `vfs://${cluster.backupDir}`)).toEqual([]);
});

test("evict and remove a disk", async () => {
  const [{ name }] = await cluster.json("disk", "ls", "--node", "node-3");
  const file = join(cluster.root, "spare.img");
  await open("/nodes");
  await choose("node-3", "Add disk");
  await submit(`addax disk create node-3 spare --file ${file} --size 1GiB`, {
    Name: "spare",
    Type: "file",
    Path: file,
    "File size": "1GiB",
  });
  const disk = (disk: string) => page.getByRole("row").filter({ has: button(`Actions for node-3/${disk}`) });
  const replicaCount = (name: string) => disk(name).getByRole("cell").nth(5);
  await expect(disk("spare")).toContainText("schedulable");
  await expect(replicaCount(name)).toHaveText("1");
  await choose(`node-3/${name}`, "Evict");
  await submit(`addax disk evict node-3 ${name}`);
  await expect(replicaCount(name)).toHaveText("0");
  await expect(replicaCount("spare")).toHaveText("1");
  await choose(`node-3/${name}`, "Remove");
  await submit(`addax disk remove node-3 ${name}`, {}, name);
  await expect(disk(name)).toHaveCount(0);
  await open("/volumes/data");
  await expect(status()).toHaveText("attached healthy");
});

test("the token form logs in, and a forbidden kind or a broken watch does not break the UI", async ({
  page: other,
}) => {
  await other.route("**/ui/config", (route) => route.fulfill({ json: { login: "token" } }));
  await other.route("**/orphans?*", (route) =>
    route.fulfill({ status: 403, json: { code: 403, message: "orphans is forbidden" } }),
  );
  await other.route("**/ui/watch", (route) => route.abort());
  await open("/nodes", other);
  for (const token of ["guessed", (await bearer(page)).Authorization.replace("Bearer ", "")]) {
    await other.getByLabel("Kubernetes token").fill(token);
    await button("Log in", other).click();
    await expect(other.getByRole("alert")).toContainText(
      token === "guessed" ? "rejected the token" : "orphans is forbidden",
    );
  }
  await expect(other.getByText("reconnecting")).toBeVisible();
  await cluster.addax("node", "set", "node-1", "--zone", "rack-a");
  await other.unroute("**/ui/watch");
  await expect(other.getByRole("cell", { name: "rack-a" })).toBeVisible();
  await expect(other.getByText("reconnecting")).toHaveCount(0);
});

test("a dead node is one problem, with its consequences and its remedy", async () => {
  for (const name of ["logs", "mail", "web"]) await cluster.addax("volume", "create", name, "--size", "4MiB");
  for (const process of ["run/node-3-manager", "run/node-3-agent", "nodes/node-3/agent/data-plane"])
    cluster.signal(`${process}.pid`, "SIGKILL");
  await open("/");
  await expect(region("Problems")).toContainText("4 volumes are degraded because of it");
  await cluster.addax("volume", "create", "late", "--size", "4MiB", "--no-wait");
  await expect(region("Problems")).toContainText("1 volume is unschedulable because of it: late.");
  await expect(problems()).toHaveText([/Node node-3 is down.*run addax up on it.*addax node rm node-3/]);
  await checkAppearance("dashboard-dead-node");

  // The command exits with 3, because the cluster needs attention.
  const printed = await cluster.addax("status", "-o", "json").catch((error) => error.stdout);
  const [{ findings }] = JSON.parse(printed);
  expect(findings).toHaveLength(1);
  await expect(problems().getByRole("listitem")).toHaveText(findings[0].details);

  await problems().getByRole("link", { name: "Volume logs" }).click();
  await expect(problems()).toHaveText([/Node node-3 is down.*1 volume is degraded because of it: logs/]);
  await checkAppearance("volume-dead-node");
  await problems().getByRole("link", { name: "Node node-3" }).click();
  await expect(page.getByRole("status", { name: "Node status" })).toHaveText("not ready");
  await expect(problems()).toHaveText([/4 volumes are degraded/]);
  await expect(region("Disks")).toContainText("unavailable");
  await checkAppearance("node-dead");
  await open("/nodes/node-1");
  await expect(heading("node-1")).toBeVisible();
  await expect(problems()).toHaveCount(0);
});

test("logging out invalidates the token", async ({ request }) => {
  const headers = await bearer(page);
  await button("Log out").click();
  await expect(heading("Log in")).toBeVisible();
  expect((await request.get(origin + VOLUMES, { headers })).status()).toBe(401);
});
