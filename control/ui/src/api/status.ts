// The report of `addax status`, which the server derives with the user's rights. The UI has no rules of its own for problems.
//
// The types mirror control/diagnostics/src/health/report.rs.
import { useDocumentVisibility } from "@mantine/hooks";
import { useEffect, useState } from "react";
import { json, messageOf, sleep } from "./http";

/** A finding with the severity `ok` is a note. */
export type Severity = "ok" | "warning" | "critical";

/** One cause, with its consequences. Text in backticks is a command. */
export interface Finding {
  severity: Severity;
  cause: string;
  /** The node, `NODE/DISK`, backup target or recurring job, or an empty string. */
  object: string;
  message: string;
  details: string[];
  volumes: Record<string, { count: number; examples: string[]; claims?: Record<string, string> }>;
  next: string;
}

/** The report about one volume has only findings. */
export interface Report {
  health?: Severity;
  findings: Finding[];
  nodesWithoutRebuildSpace?: string[];
  volumesWithoutBackupJob?: number;
  notChecked?: string[];
}

const INTERVAL_MS = 3000;
const INTERVAL_MAX_MS = 60_000;
/** The pause is this multiple of a request's duration, because each report lists all volumes of a cluster that may be large. */
const PAUSE_FACTOR = 5;

/** Polls the report about the cluster, or about one volume. A report that cannot be renewed is dropped. */
export function useReport(volume?: string) {
  const [state, setState] = useState<{ report?: Report; error?: string }>({});
  const visibility = useDocumentVisibility();
  useEffect(() => {
    if (visibility === "hidden") return;
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      while (!signal.aborted) {
        const started = Date.now();
        const next = await json<Report>("GET", volume ? `/ui/status/${volume}` : "/ui/status", undefined, signal).then(
          (report) => ({ report }),
          (failure) => ({ error: messageOf(failure) }),
        );
        if (!signal.aborted) setState(next);
        await sleep(Math.min(Math.max(INTERVAL_MS, PAUSE_FACTOR * (Date.now() - started)), INTERVAL_MAX_MS));
      }
    })();
    return () => controller.abort();
  }, [volume, visibility]);
  return state;
}

const OUTAGE_CAUSES = ["noApiServer", "noQuorum", "notInstalled", "writesRejected", "noManager"];

/** Returns whether no manager updates the objects, so that their last states prove nothing. */
export const isOutage = (report?: Report) => !!report?.findings.some(({ cause }) => OUTAGE_CAUSES.includes(cause));

const NODE_CAUSES = [
  "nodeDown",
  "nodeIsolated",
  "dataPlaneDown",
  "diskUnusable",
  "diskFailing",
  "diskDamaged",
  "diskErrors",
  "diskNearlyFull",
  "devicesUnconfirmed",
];

/** Returns the node that a finding is about, if it is about a node or a disk. */
export const nodeOf = ({ cause, object }: Finding) => (NODE_CAUSES.includes(cause) ? object.split("/")[0] : undefined);
