// The current problems of a cluster with their remedies. The causes come from the objects' conditions, and the remedies follow
// docs/guide/troubleshooting.md. Text in backticks is a command.
import type { BackupTarget, Node, Volume } from "../api/types";
import { sentence } from "./format";
import { condition, disksOf, isTrue, nameOf, obstacle } from "./objects";
import { robustnessOf } from "./volume";

export interface Problem {
  severity: "critical" | "warning";
  object: string;
  href: string;
  cause: string;
  remedy: string;
}

/** Volume conditions that indicate a problem, with the status in which they do. */
const VOLUME_CONDITIONS: [type: string, status: string, severity: Problem["severity"], remedy: string][] = [
  [
    "RecoveryHold",
    "True",
    "critical",
    "Bring back the nodes of all replicas, or exclude lost replicas with `addax volume recover`.",
  ],
  ["Intact", "False", "critical", "Verify the volume, and restore a backup if the data cannot be repaired."],
  ["Scheduled", "False", "warning", "Add a node or a disk, free some space, or lower the number of replicas."],
  ["Accessible", "False", "warning", "When this cause is resolved, attach the volume again."],
  [
    "Expanded",
    "False",
    "warning",
    "If the expansion does not finish, add space. To cancel it, expand to the current size.",
  ],
  ["DeletionBlocked", "True", "warning", "Resolve this cause, or confirm or cancel a pending deletion."],
];

export function volumeProblems(volume: Volume): Problem[] {
  const { status } = volume;
  const found: Problem[] = [];
  const add = (severity: Problem["severity"], cause: string, remedy: string) =>
    found.push({
      severity,
      object: `Volume ${nameOf(volume)}`,
      href: `/volumes/${nameOf(volume)}`,
      cause: sentence(cause),
      remedy,
    });
  if (robustnessOf(volume) === "faulted") {
    add(
      "critical",
      "No in-sync replica is reachable",
      "Bring back a node that has an in-sync replica. As a last resort, run `addax volume force-open`, which loses writes.",
    );
  }
  if (robustnessOf(volume) === "degraded") {
    const remedy =
      status?.state === "attached"
        ? "Addax rebuilds the replica automatically. If it cannot, bring back the replica's node or add a disk."
        : "Attach the volume, or enable offline rebuilding.";
    add(
      "warning",
      `The volume is degraded: ${condition(status, "Rebuilding")?.message ?? "it has too few in-sync replicas"}`,
      remedy,
    );
  }
  for (const [type, bad, severity, remedy] of VOLUME_CONDITIONS) {
    const current = condition(status, type);
    if (current?.status === bad) add(severity, current.message ?? `The condition ${type} is ${bad}`, remedy);
  }
  const engine = condition(status, "EngineReady");
  if (engine?.reason === "Unsupported")
    add("warning", engine.message ?? "", "Detach the volume, and attach it to another node.");
  if (status?.restore?.error)
    add(
      "warning",
      `The restore reports: ${status.restore.error}`,
      "Check the backup target, or restore another backup.",
    );
  if (status?.lastBackup?.error)
    add(
      "warning",
      `The latest backup failed: ${status.lastBackup.error}`,
      "Check the backup target, and back up the volume again.",
    );
  for (const [job, run] of Object.entries(status?.recurringJobs ?? {})) {
    if (run.phase === "failed")
      add("warning", `Recurring job ${job} failed: ${run.message}`, "Resolve the cause, and run the job again.");
  }
  return found;
}

export function nodeProblems(node: Node): Problem[] {
  const name = nameOf(node);
  const problem = (severity: Problem["severity"], object: string, cause: string, remedy: string): Problem => ({
    severity,
    object,
    href: "/nodes",
    cause: sentence(cause),
    remedy,
  });
  if (!isTrue(node.status, "Ready")) {
    const remedy = `Run \`addax doctor\` on the node. If the node is permanently lost, run \`addax node rm ${name}\`.`;
    return [problem("critical", `Node ${name}`, obstacle(node.status, "Ready") || "The node is not ready", remedy)];
  }
  return disksOf(node).flatMap(({ name: disk, status }) => {
    const object = `Disk ${name}/${disk}`;
    if (!isTrue(status, "Ready")) {
      const remedy = `Run \`addax disk show ${name} ${disk}\`. Correct the path of a disk that has moved, or replace a failed disk.`;
      return problem("critical", object, obstacle(status, "Ready") || "The disk is not ready", remedy);
    }
    const cause = condition(status, "LowSpace")?.message ?? "The disk is nearly full";
    return isTrue(status, "LowSpace")
      ? problem("warning", object, cause, "Delete snapshots, trim volumes, or add a disk.")
      : [];
  });
}

export function targetProblems(target: BackupTarget): Problem[] {
  const cause = sentence(obstacle(target.status, "Available"));
  const step = target.spec.suspend ? "resume" : "synchronize";
  const remedy = `Check the URL and the credentials of the target, and ${step} it.`;
  return cause
    ? [{ severity: "warning", object: `Backup target ${nameOf(target)}`, href: "/backups", cause, remedy }]
    : [];
}
