// The data path of a volume: its hosts, its engine, and its replicas with their rebuild progress.
import { Group, Progress, Stack, Text } from "@mantine/core";
import type { PropsWithChildren } from "react";
import { useObject, useObjects } from "../api/store";
import type { Volume } from "../api/types";
import { nameOf } from "../model/objects";
import { allowedHosts, endpointOf, isAttached, replicaState } from "../model/volume";
import { Note, Notice, Status, toneOf } from "./widgets";

const Box = ({
  title,
  state,
  percent,
  children,
}: PropsWithChildren<{ title: string; state: string; percent?: number }>) => (
  <div className="box" data-tone={toneOf(state)} role="group" aria-label={title}>
    <Group justify="space-between" gap={4}>
      <Text size="sm" fw={600}>
        {title}
      </Text>
      <Status value={state} percent={percent} />
    </Group>
    <Note>{children}</Note>
    {state === "rebuilding" && <Progress mt={6} size="sm" aria-label="Rebuild progress" value={percent ?? 0} />}
  </div>
);

/** Draws one line from the engine to each box of a column, whose rows have equal heights. */
const Lines = ({ states, engineAt }: { states: string[]; engineAt: 0 | 100 }) => (
  <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden>
    {states.map((state, index) => {
      const y = (100 * (index + 0.5)) / states.length;
      return <path key={index} data-tone={toneOf(state)} d={`M${engineAt} 50C50 50 50 ${y} ${100 - engineAt} ${y}`} />;
    })}
  </svg>
);

export function Topology({ volume }: { volume: Volume }) {
  const name = nameOf(volume);
  const attachments = useObject("VolumeAttachment", name);
  const engines = useObject("Engine", `${name}-e`);
  const listing = useObjects("Replica", { labelSelector: `addax.io/volume=${name}` });
  const error = attachments.error ?? engines.error ?? listing.error;
  const [engine] = engines.items;
  const engineState = engine?.status?.currentState ?? "stopped";
  const hosts = isAttached(volume) ? [...allowedHosts(volume, attachments.items[0])] : [];
  const hostStates = hosts.map(([, secret]) => (secret ? "keys required" : "no authentication"));
  const connectionOf = (host: string) => {
    if (engine?.status?.deniedHosts?.includes(host)) return "Denied";
    return volume.status?.connectedHosts?.includes(host) ? "Connected" : "Allowed";
  };
  const replicas = listing.items
    .map((replica) => ({ name: nameOf(replica), ...replica.spec, ...replicaState(volume, engine, replica) }))
    .sort((a, b) => `${a.nodeID}/${a.name}`.localeCompare(`${b.nodeID}/${b.name}`));
  const whileRunning = (state: string) => (engineState === "running" ? state : "stopped");
  return (
    <Stack gap="xs">
      {error && <Notice text={`The data path of volume ${name} cannot be loaded: ${error}`} />}
      <div className="topology">
        <div>
          {hosts.map(([host, secret], index) => (
            <Box key={host} title={`${connectionOf(host)} host`} state={hostStates[index]}>
              {host}
              {secret && <div>Secret {secret}</div>}
            </Box>
          ))}
          {!hosts.length && (
            <Box title="Hosts" state={volume.status?.endpoint?.path ? "local" : "none"}>
              No host is allowed to connect over the network.
            </Box>
          )}
        </div>
        <Lines engineAt={100} states={hosts.length ? hostStates.map(whileRunning) : ["none"]} />
        <div>
          <Box title={engine ? `Engine on ${engine.spec.nodeID}` : "Engine"} state={engineState}>
            {[volume.spec.frontend, endpointOf(volume), `epoch ${volume.status?.config?.epoch ?? 0}`]
              .filter(Boolean)
              .join(" · ")}
            <div>{engine?.status?.message}</div>
          </Box>
        </div>
        <Lines engineAt={0} states={replicas.map(({ state }) => whileRunning(state))} />
        <div>
          {replicas.map(({ name, nodeID, diskID, state, progress, message }) => (
            <Box
              key={name}
              title={nodeID ? `Replica on ${nodeID}` : "Unscheduled replica"}
              state={state}
              percent={progress}
            >
              {name}
              {diskID && ` · ${diskID}`}
              <div>{message}</div>
            </Box>
          ))}
        </div>
      </div>
    </Stack>
  );
}
