// Tests the attachment requests against the cases that `addax volume attach` shares. It needs no browser and no cluster.
import { readFileSync } from "node:fs";
import { expect, test } from "@playwright/test";
import { choose, requestPatch } from "../src/model/tickets";
import { allowedHosts } from "../src/model/volume";

const cases = JSON.parse(readFileSync(new URL("tickets.json", import.meta.url), "utf8"));

for (const { name, volume, attachment, request, allowedBefore, patch } of cases) {
  test(name, () => {
    const before = [...allowedHosts(volume, attachment, request.node)].map(([host, secret]) => [host, secret ?? null]);
    expect(Object.fromEntries(before)).toStrictEqual(allowedBefore);
    const secrets = request.hosts.map((host: string) => [host, choose(volume, attachment, request, host).secret]);
    expect(requestPatch(volume, attachment, request, Object.fromEntries(secrets))).toStrictEqual(patch);
  });
}
