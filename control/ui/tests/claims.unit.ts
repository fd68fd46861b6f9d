import { expect, test } from "@playwright/test";
import type { Backup, Volume } from "../src/api/types";
import { claimOfBackup } from "../src/model/claims";

const backup = (label: string, volumeUID = "old") =>
  ({ spec: {}, status: { identity: { volumeUID }, labels: { KubernetesStatus: label } } }) as unknown as Backup;

test("a backup has the claim that it records, and never that of a later volume of the same name", () => {
  const volume = { metadata: { uid: "new" }, status: { kubernetes: { persistentVolumeClaim: "a/b" } } } as Volume;
  expect(claimOfBackup(backup('{"namespace":"shop","pvcName":"data"}'))).toBe("shop/data");
  expect(claimOfBackup(backup("{}", "new"), volume)).toBe("a/b");
  for (const label of ["", "null", "{}", '{"namespace":"shop","pvcName":"data","lastPVCRefAt":"2026-01-01"}']) {
    expect(claimOfBackup(backup(label), volume)).toBeUndefined();
  }
});
