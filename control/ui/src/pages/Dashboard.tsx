// The dashboard with health, capacity, problems, I/O and recent events, and the page of all events.
import { Group, Paper, Progress, SimpleGrid, Stack, Text } from "@mantine/core";
import { isOutage, useReport } from "../api/status";
import { type Listing, useObjects } from "../api/store";
import { Findings } from "../components/Findings";
import { LiveSection } from "../components/LiveSection";
import { EventTable } from "../components/tables";
import { Note, Page, PageLink, Section, Status, toneOf } from "../components/widgets";
import { bytes, count } from "../model/format";
import { capacity, disksOf, isTrue, spaceDetails } from "../model/objects";
import { robustnessOf } from "../model/volume";

const COLORS: Record<string, string> = { good: "green.7", warn: "yellow.6", bad: "red.7", neutral: "gray.5" };

interface TileProps {
  title: string;
  listing: Listing<unknown>;
  value: string;
  parts: [label: string, share: number, color: string][];
  note: string;
}

const Tile = ({ title, listing, value, parts, note }: TileProps) => (
  <Section title={title}>
    <Stack gap={8}>
      <Text fz={{ base: 22, sm: 28 }} fw={600} lh={1.1}>
        {listing.error || (listing.loading && !listing.items.length) ? "–" : value}
      </Text>
      <Progress.Root>
        {parts.map(([label, share, color]) => (
          <Progress.Section key={label} aria-label={label} value={Math.min(100, 100 * share || 0)} color={color} />
        ))}
      </Progress.Root>
      <Note>{listing.error ? "The objects cannot be loaded." : listing.loading ? "Loading…" : note}</Note>
    </Stack>
  </Section>
);

function tally(states: string[], order: string[]) {
  const counts = order
    .map((state) => [state, states.filter((other) => other === state).length] as const)
    .filter(([, number]) => number);
  return {
    value: count(states.length),
    parts: counts.map(([state, number]): TileProps["parts"][0] => [
      state,
      number / states.length,
      COLORS[toneOf(state)],
    ]),
    note: counts.map(([state, number]) => `${count(number)} ${state}`).join(" · ") || "None exist yet.",
  };
}

export function Dashboard() {
  const volumes = useObjects("Volume");
  const nodes = useObjects("Node");
  const { report, error } = useReport();
  const notChecked = report?.notChecked?.join(", ");
  const withoutRebuildSpace = report?.nodesWithoutRebuildSpace?.join(" or ");
  const health = report?.health === "ok" ? !notChecked && "healthy" : report?.health;
  const ifCurrent = (state: string) => (isOutage(report) ? "unknown" : state);
  const disks = nodes.items.flatMap(disksOf);
  const { total, used, free, promised, limit } = capacity(disks);
  return (
    <Page title="Dashboard" status={<Status value={health || "unknown"} />}>
      <SimpleGrid cols={{ base: 2, lg: 4 }}>
        <Tile
          title="Volumes"
          listing={volumes}
          {...tally(volumes.items.map(robustnessOf).map(ifCurrent), ["healthy", "degraded", "faulted", "unknown"])}
        />
        <Tile
          title="Nodes"
          listing={nodes}
          {...tally(
            nodes.items.map(({ status }) => ifCurrent(isTrue(status, "Ready") ? "ready" : "not ready")),
            ["ready", "not ready", "unknown"],
          )}
        />
        <Tile
          title="Used space"
          listing={nodes}
          value={bytes(used)}
          parts={[["used", used / total, "indigo"]]}
          note={`${bytes(free)} free of ${bytes(total)}`}
        />
        <Tile
          title="Promised space"
          listing={nodes}
          value={bytes(promised)}
          parts={[["promised", promised / limit, "indigo"]]}
          note={[`The limit is ${bytes(limit)}`, ...spaceDetails(disks)].join(" · ")}
        />
      </SimpleGrid>
      <Section title="Problems">
        <Stack gap="xs">
          <Findings findings={report?.findings} error={error} />
          {!error && !report?.findings.length && (
            <Text size="sm" c="dimmed" ta="center" py="md">
              {report ? "No problem was found." : "Loading problems…"}
            </Text>
          )}
          {withoutRebuildSpace && (
            <Note>The cluster lacks the space to rebuild its replicas after the loss of {withoutRebuildSpace}.</Note>
          )}
          {!!report?.volumesWithoutBackupJob && (
            <Note>Volumes without a backup job: {count(report.volumesWithoutBackupJob)}.</Note>
          )}
          {notChecked && <Note>These kinds were not checked, because you may not list them: {notChecked}.</Note>}
        </Stack>
      </Section>
      <LiveSection title="Cluster I/O" />
      <Section
        title="Recent events"
        controls={
          <Group fz="sm">
            <PageLink href="/events">All events</PageLink>
          </Group>
        }
      >
        <EventTable pageSize={8} />
      </Section>
    </Page>
  );
}

export const Events = () => (
  <Page title="Events">
    <Paper withBorder p="md">
      <EventTable searchable />
    </Paper>
  </Page>
);
