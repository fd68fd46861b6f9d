// One volume: its problems, data path, live I/O, details, snapshots, backups and events.
import { SimpleGrid } from "@mantine/core";
import { volumeActions } from "../actions/volume";
import { useReport } from "../api/status";
import { useObject, useObjects } from "../api/store";
import type { Volume } from "../api/types";
import { ActionButton, ActionMenu } from "../components/actions";
import { Findings } from "../components/Findings";
import { LiveSection } from "../components/LiveSection";
import { SnapshotTree } from "../components/SnapshotTree";
import { BackupTable, EventTable } from "../components/tables";
import { Topology } from "../components/Topology";
import { Facts, Notice, Page, Section, Status } from "../components/widgets";
import { claimOf } from "../model/claims";
import { bytes, sentence } from "../model/format";
import { condition, nameOf, obstacle, volumeOfEvent } from "../model/objects";
import {
  GROUP_LABEL,
  JOB_LABEL,
  assigned,
  connectedHosts,
  inSync,
  robustnessOf,
  sizeOf,
  stateOf,
} from "../model/volume";

/** The number of actions that have their own button. The others are in the menu. */
const BUTTONS = 4;

function facts(volume: Volume) {
  const { spec, status } = volume;
  const verify = status?.integrity?.verify;
  const jobs = [...assigned(volume, JOB_LABEL), ...assigned(volume, GROUP_LABEL).map((group) => `group ${group}`)];
  return {
    Size: `${bytes(sizeOf(volume))} (${bytes(status?.usedBytes)} used)`,
    Replicas: `${inSync(volume)} of ${spec.numberOfReplicas} in sync; a write needs ${spec.minInSync}`,
    Options: [
      spec.sectorSize && `${spec.sectorSize}-byte sectors`,
      spec.checksums && "checksums",
      spec.writeThrough && "write-through",
      spec.dataLocality !== "disabled" && `${spec.dataLocality} locality`,
    ]
      .filter(Boolean)
      .join(", "),
    NQN: status?.endpoint?.nqn,
    "Connected hosts": status?.endpoint && (connectedHosts(volume).join(", ") || "None"),
    PersistentVolumeClaim: status?.kubernetes?.persistentVolumeClaim ?? "None",
    PersistentVolume: status?.kubernetes?.persistentVolume,
    Pods: status?.kubernetes?.pods?.join(", "),
    "Recurring jobs": jobs.join(", ") || "Group default",
    "Backup jobs": status?.backupJobs?.join(", ") || "None",
    "Source snapshot": spec.source?.snapshot,
    "Backing image": spec.backingImage,
    "Restored backup": status?.restore?.restoredBackup,
    "Restore error": status?.restore?.error,
    "Backup error": status?.lastBackup?.error,
    Scheduling: obstacle(status, "Scheduled"),
    Rebuild: condition(status, "Rebuilding")?.message,
    "Recovery hold": condition(status, "RecoveryHold")?.message,
    Integrity: obstacle(status, "Intact"),
    "Missing checksums": condition(status, "ChecksumsMissing")?.message,
    Access: obstacle(status, "Accessible"),
    Expansion: obstacle(status, "Expanded"),
    Deletion: condition(status, "DeletionBlocked")?.message,
    Flattening: obstacle(status, "Flattened"),
    "Slow replica": status?.conditions?.find(({ type }) => type === "SlowReplica")?.message,
    "Replica removal": status?.conditions?.find(({ type }) => type === "ReplicaRemovalPending")?.message,
    Verification:
      verify &&
      `${verify.phase}: ${verify.message || `${bytes(verify.position)} checked, ${bytes(verify.repaired)} repaired`}`,
    "Last revert": status?.revert && `${status.revert.snapshot} (${status.revert.phase})`,
  };
}

export function VolumeDetail({ name }: { name: string }) {
  const {
    items: [volume],
    loading,
    error,
  } = useObject("Volume", name);
  const allSnapshots = useObjects("Snapshot");
  const problems = useReport(name);
  const failure = error && <Notice text={`Volume ${name} cannot be loaded: ${error}`} />;
  if (!volume)
    return (
      <Page title={name}>
        {failure || (loading ? "Loading…" : `Volume ${name} does not exist. It may have been deleted.`)}
      </Page>
    );

  const state = stateOf(volume);
  const isCopying = state === "restoring" || state === "loading";
  const snapshots = allSnapshots.items.filter(({ spec }) => spec.volume === name);
  const actions = volumeActions(volume).filter((action) => !!action);
  const waiting =
    state === "attaching" && (obstacle(volume.status, "ReplicasReady") || obstacle(volume.status, "EngineReady"));
  return (
    <Page
      title={claimOf(volume) ? `${claimOf(volume)} (${name})` : name}
      status={
        <span role="status" aria-label="Volume status">
          <Status value={state} percent={isCopying ? volume.status?.restore?.progress : undefined} />{" "}
          <Status value={robustnessOf(volume)} />
        </span>
      }
      controls={
        <>
          {actions.slice(0, BUTTONS).map((action) => (
            <ActionButton key={action.label} action={action} />
          ))}
          {actions.length > BUTTONS && <ActionMenu subject={name} actions={() => actions.slice(BUTTONS)} />}
        </>
      }
    >
      {failure}
      {waiting && <Notice tone="busy" text={sentence(waiting)} />}
      <Findings findings={problems.report?.findings} error={problems.error} />
      <Section title="Data path">
        <Topology volume={volume} />
      </Section>
      {state === "attached" && <LiveSection volume={name} />}
      <SimpleGrid cols={{ base: 1, lg: 2 }}>
        <Section title="Details">
          <Facts facts={facts(volume)} />
        </Section>
        <Section title="Snapshots">
          {allSnapshots.error ? (
            <Notice text={`The snapshots cannot be loaded: ${allSnapshots.error}`} />
          ) : (
            <SnapshotTree volume={volume} snapshots={snapshots} />
          )}
        </Section>
      </SimpleGrid>
      <Section title="Backups">
        <BackupTable volume={name} />
      </Section>
      <Section title="Events">
        <EventTable
          pageSize={8}
          filter={(event) =>
            volumeOfEvent(event) === name ||
            (event.regarding?.kind === "Snapshot" &&
              snapshots.some((snapshot) => nameOf(snapshot) === event.regarding?.name))
          }
        />
      </Section>
    </Page>
  );
}
