// Charts of the I/O of a volume, a node or the cluster during the last minute. LiveSection loads this module on demand.
import "uplot/dist/uPlot.min.css";
import { Group, SimpleGrid, Stack, Text, useComputedColorScheme } from "@mantine/core";
import { useDocumentVisibility, useElementSize } from "@mantine/hooks";
import { useEffect, useRef, useState } from "react";
import uPlot from "uplot";
import { jsonLines, messageOf, request, sleep } from "../api/http";
import { useIndex } from "../api/store";
import { claimOf } from "../model/claims";
import { bytes, count, latency, plural } from "../model/format";
import { type Column, DataTable, claimColumn } from "./DataTable";
import { Note, Notice, PageLink } from "./widgets";

/** Selects one volume, or the volumes that one node serves. The default is all volumes. */
export interface Scope {
  volume?: string;
  node?: string;
}

interface Rate {
  perSecond: number;
  bytesPerSecond: number;
  p50Ns: number | null;
  p99Ns: number | null;
  p999Ns: number | null;
}
interface VolumeRates {
  name: string;
  node: string;
  read: Rate;
  write: Rate;
}
interface Sample {
  at: number;
  read: Rate;
  write: Rate;
  errors: number;
  busiest: VolumeRates[];
  /** The nodes that are missing from the rates, each with the reason. */
  skipped: string[];
}
interface Metric {
  title: string;
  format: (value: number) => string;
  series: Record<string, (sample: Sample) => number | null>;
  /** The lowest upper end of the axis, which keeps the labels of an idle volume meaningful. */
  floor: number;
  steps?: number[];
}

const WINDOW_SECONDS = 60;
const HEIGHT = 130;
const COLORS = ["#4c6ef5", "#e8590c", "#0ca678"];

const percentiles = (title: string, side: "read" | "write"): Metric => ({
  title,
  format: latency,
  floor: 100_000,
  series: { p50: (s) => s[side].p50Ns, p99: (s) => s[side].p99Ns, "p99.9": (s) => s[side].p999Ns },
});
const METRICS: Metric[] = [
  {
    title: "IOPS",
    format: count,
    floor: 10,
    series: { read: (s) => s.read.perSecond, write: (s) => s.write.perSecond },
  },
  {
    title: "Throughput",
    format: (value) => `${bytes(value)}/s`,
    floor: 2 ** 20,
    steps: Array.from({ length: 40 }, (_, power) => 2 ** power),
    series: { read: (s) => s.read.bytesPerSecond, write: (s) => s.write.bytesPerSecond },
  },
  percentiles("Read latency", "read"),
  percentiles("Write latency", "write"),
];

const iops = ({ read, write }: VolumeRates) => read.perSecond + write.perSecond;
const throughput = ({ read, write }: VolumeRates) => read.bytesPerSecond + write.bytesPerSecond;
const p99Column = (title: string, side: "read" | "write"): Column<VolumeRates> => ({
  title,
  value: (row) => row[side].p99Ns ?? 0,
  cell: ({ [side]: { p99Ns } }) => (p99Ns === null ? "–" : latency(p99Ns)),
});
const BUSIEST_COLUMNS: Column<VolumeRates>[] = [
  {
    title: "Busiest volumes",
    // The initial order is by load.
    value: iops,
    cell: ({ name }) => <PageLink href={`/volumes/${name}`}>{name}</PageLink>,
  },
  { title: "Node", value: ({ node }) => node },
  { title: "IOPS", value: iops, cell: (row) => count(iops(row)) },
  { title: "Throughput", value: throughput, cell: (row) => `${bytes(throughput(row))}/s` },
  p99Column("Read p99", "read"),
  p99Column("Write p99", "write"),
];

function useSamples(path: string) {
  const [samples, setSamples] = useState<Sample[]>([]);
  const [error, setError] = useState("");
  // A hidden tab releases its connection, because all tabs share the browser's limit.
  const visibility = useDocumentVisibility();
  useEffect(() => {
    if (visibility === "hidden") return;
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      // The server ends the stream periodically, and when the engine moves.
      for (; !signal.aborted; await sleep(1000)) {
        try {
          for await (const line of jsonLines<Sample | { error: string }>(
            await request("GET", path, undefined, signal),
          )) {
            setError("error" in line ? line.error : "");
            if (!("error" in line))
              setSamples((old) => [...old.slice(-WINDOW_SECONDS), { ...line, at: Date.now() / 1000 }]);
          }
        } catch (failure) {
          if (!signal.aborted) setError(messageOf(failure));
        }
      }
    })();
    return () => controller.abort();
  }, [path, visibility]);
  return { samples, error };
}

function Chart({ metric, samples }: { metric: Metric; samples: Sample[] }) {
  const { ref, width } = useElementSize<HTMLDivElement>();
  const isDark = useComputedColorScheme() === "dark";
  const plot = useRef<uPlot>(undefined);
  const series = Object.entries(metric.series);
  const latest = samples.at(-1);

  useEffect(() => {
    const axis = {
      stroke: isDark ? "#a9adb3" : "#5a626b",
      font: "11px sans-serif",
      ticks: { show: false },
      grid: { stroke: "#8883", width: 1 },
    };
    plot.current = new uPlot(
      {
        width,
        height: HEIGHT,
        padding: [8, 12, 0, 0],
        legend: { show: false },
        cursor: { show: false },
        scales: {
          x: { time: false, range: [-WINDOW_SECONDS, 0] },
          y: { range: (_, __, max) => [0, Math.max(max * 1.1 || 0, metric.floor)] },
        },
        axes: [
          { ...axis, size: 22, splits: [-60, -30, 0], values: ["−60 s", "−30 s", "now"] },
          { ...axis, size: 66, incrs: metric.steps, values: (_, ticks) => ticks.map(metric.format) },
        ],
        series: [
          {},
          ...series.map((_, index) => ({
            stroke: COLORS[index],
            fill: `${COLORS[index]}14`,
            width: 1.5,
            points: { show: false },
          })),
        ],
      },
      undefined,
      ref.current!,
    );
    return () => plot.current?.destroy();
  }, [metric, width, isDark]);

  useEffect(() => {
    plot.current?.setData([samples.map(({ at }) => at - latest!.at), ...series.map(([, value]) => samples.map(value))]);
  }, [samples, width, isDark]);

  return (
    <Stack gap={2} role="group" aria-label={metric.title}>
      <Text size="sm" fw={500}>
        {metric.title}
      </Text>
      <div ref={ref} style={{ height: HEIGHT, overflow: "hidden" }} aria-hidden />
      <Group gap="xs" justify="center" style={{ rowGap: 0 }}>
        {series.map(([label, value], index) => {
          const current = latest ? value(latest) : null;
          return (
            <Note key={label}>
              <svg width={11} height={8} aria-hidden>
                <circle cx={4} cy={4} r={4} fill={COLORS[index]} />
              </svg>
              {label} {current === null ? "–" : metric.format(current)}
            </Note>
          );
        })}
      </Group>
    </Stack>
  );
}

export default function LiveStats({ volume, node }: Scope) {
  const { samples, error } = useSamples(volume ? `/ui/stats/${volume}` : node ? `/ui/stats?node=${node}` : "/ui/stats");
  const { busiest = [], skipped = [] } = samples.at(-1) ?? {};
  const volumes = useIndex("Volume");
  const [first, ...rest] = BUSIEST_COLUMNS;
  const active = busiest.filter(iops);
  return (
    <Stack gap="xs">
      {error && <Notice tone="warn" text={`The statistics are unavailable: ${error}`} />}
      {skipped.length > 0 && (
        <Notice tone="warn" text={`The statistics omit ${plural(skipped.length, "node")}. ${skipped[0]}`} />
      )}
      {volume && samples.some(({ errors }) => errors > 0) && (
        <Notice text="The engine reports I/O errors. Check the events of the volume." />
      )}
      <SimpleGrid cols={{ base: 1, sm: 2, lg: 4 }}>
        {METRICS.map((metric) => (
          <Chart key={metric.title} metric={metric} samples={samples} />
        ))}
      </SimpleGrid>
      {!volume && active.length > 0 && (
        <DataTable
          label="busiest volumes"
          listing={{ items: active }}
          columns={[first, claimColumn<VolumeRates>(({ name }) => claimOf(volumes.get(name))), ...rest]}
          rowKey={({ name }) => name}
          descending
          empty=""
        />
      )}
    </Stack>
  );
}
