// The snapshot tree of a volume, drawn like a commit graph with the oldest snapshot first.
import { Text } from "@mantine/core";
import { snapshotActions } from "../actions/volume";
import type { Snapshot, Volume } from "../api/types";
import { bytes } from "../model/format";
import { givenName } from "../model/names";
import { condition, nameOf, obstacle, reasonOf } from "../model/objects";
import { type TreeRow, snapshotTree } from "../model/volume";
import { ActionMenu } from "./actions";
import { Note, Prose, Status, Time } from "./widgets";

const LANE_WIDTH = 18;
const x = (lane: number) => (lane + 0.5) * LANE_WIDTH;

const Graph = ({ snapshot, lane, from, hasChildren }: TreeRow) => (
  <svg width={(lane + 1) * LANE_WIDTH} aria-hidden>
    {Array.from({ length: lane }, (_, passing) => (
      <line key={passing} x1={x(passing)} x2={x(passing)} y2="100%" />
    ))}
    {from !== undefined && <line x1={x(from)} x2={x(lane)} y2="50%" />}
    {hasChildren && <line x1={x(lane)} x2={x(lane)} y1="50%" y2="100%" />}
    <circle cx={x(lane)} cy="50%" r={4.5} style={snapshot ? undefined : { fill: "var(--mantine-color-anchor)" }} />
  </svg>
);

function Entry({ volume, snapshot }: { volume: Volume; snapshot: Snapshot }) {
  const { metadata, spec, status } = snapshot;
  const state = metadata.deletionTimestamp ? "deleting" : !status?.ready && reasonOf(status, "Ready");
  return (
    <>
      <div className="entry">
        <div>
          {givenName(snapshot)} {state && <Status value={state} />}
          <Note>
            <Prose
              text={condition(status, "DeletionBlocked")?.message || obstacle(status, "Ready") || spec.description}
            />
          </Note>
        </div>
        <Note>
          <span className="nowrap">{bytes(status?.allocatedBytes)}</span> · <Time value={status?.createdAt} />
        </Note>
      </div>
      <ActionMenu subject={givenName(snapshot)} actions={() => snapshotActions(volume, snapshot)} />
    </>
  );
}

const retainedNote = (size: number) => `Deleted snapshots still hold ${bytes(size)} that several branches share.`;

export const SnapshotTree = ({ volume, snapshots }: { volume: Volume; snapshots: Snapshot[] }) => (
  <ul className="tree" tabIndex={0} aria-label="Snapshot tree">
    {snapshotTree(volume, snapshots).map((row) => (
      <li key={row.snapshot ? nameOf(row.snapshot) : ""} style={{ paddingLeft: (row.lane + 1.5) * LANE_WIDTH }}>
        <Graph {...row} />
        {row.snapshot ? (
          <Entry volume={volume} snapshot={row.snapshot} />
        ) : (
          <div>
            <Text size="sm" fw={600}>
              Volume head
            </Text>
            {!!volume.status?.retainedBytes && <Note>{retainedNote(volume.status.retainedBytes)}</Note>}
          </div>
        )}
      </li>
    ))}
  </ul>
);
