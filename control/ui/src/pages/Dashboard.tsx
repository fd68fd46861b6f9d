// The dashboard with health, capacity, problems and recent events, and the page of all events.
import { Group, Paper, Progress, SimpleGrid, Stack, Text } from "@mantine/core";
import { useMemo } from "react";
import { type Listing, useObjects } from "../api/store";
import { type Column, DataTable, statusColumn } from "../components/DataTable";
import { EventTable } from "../components/tables";
import { Note, Page, PageLink, Prose, Section, Status, toneOf } from "../components/widgets";
import { bytes, count } from "../model/format";
import { capacity, disksOf, isTrue } from "../model/objects";
import { type Problem, nodeProblems, targetProblems, volumeProblems } from "../model/problems";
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
      <Text fz={28} fw={600} lh={1.1}>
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

const PROBLEM_COLUMNS: Column<Problem>[] = [
  statusColumn("Severity", ({ severity }) => severity),
  {
    title: "Object",
    value: ({ object }) => object,
    cell: ({ object, href }) => (
      <span className="nowrap">
        <PageLink href={href}>{object}</PageLink>
      </span>
    ),
  },
  { title: "Problem", value: ({ cause }) => cause, cell: ({ cause }) => <Prose text={cause} /> },
  { title: "Remedy", value: ({ remedy }) => remedy, cell: ({ remedy }) => <Prose text={remedy} /> },
];

export function Dashboard() {
  const [volumes, nodes, targets] = [useObjects("Volume"), useObjects("Node"), useObjects("BackupTarget")];
  const items = useMemo(
    () => [
      ...nodes.items.flatMap(nodeProblems),
      ...targets.items.flatMap(targetProblems),
      ...volumes.items.flatMap(volumeProblems),
    ],
    [volumes, nodes, targets],
  );
  const problems = {
    items,
    loading: volumes.loading || nodes.loading || targets.loading,
    error: volumes.error ?? nodes.error ?? targets.error,
  };
  const worst = (items.find(({ severity }) => severity === "critical") ?? items[0])?.severity;
  const disks = nodes.items.flatMap(disksOf);
  const { total, used, free, scheduled } = capacity(disks);
  return (
    <Page
      title="Dashboard"
      status={<Status value={worst ?? (problems.loading || problems.error ? "unknown" : "healthy")} />}
    >
      <SimpleGrid cols={{ base: 1, xs: 2, lg: 4 }}>
        <Tile
          title="Volumes"
          listing={volumes}
          {...tally(volumes.items.map(robustnessOf), ["healthy", "degraded", "faulted", "unknown"])}
        />
        <Tile
          title="Nodes"
          listing={nodes}
          {...tally(
            nodes.items.map(({ status }) => (isTrue(status, "Ready") ? "ready" : "not ready")),
            ["ready", "not ready"],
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
          title="Scheduled space"
          listing={nodes}
          value={bytes(scheduled)}
          parts={[["scheduled", scheduled / total, "indigo"]]}
          note={`${Math.round((100 * scheduled) / total || 0)}% of the capacity`}
        />
      </SimpleGrid>
      <Section title="Problems">
        <DataTable
          label="problems"
          listing={problems}
          columns={PROBLEM_COLUMNS}
          rowKey={({ object, cause }) => object + cause}
          pageSize={6}
          empty="No volume, node, disk or backup target reports a problem."
        />
      </Section>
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
