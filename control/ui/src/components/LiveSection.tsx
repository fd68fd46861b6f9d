// The section with live I/O statistics. Its contents are loaded on demand, because they include the chart library.
import { Suspense, lazy } from "react";
import type { Scope } from "./LiveStats";
import { Section } from "./widgets";

const LiveStats = lazy(() => import("./LiveStats"));

export const LiveSection = ({ title = "Live I/O", ...scope }: Scope & { title?: string }) => (
  <Section title={title}>
    <Suspense fallback="Loading…">
      <LiveStats {...scope} />
    </Suspense>
  </Section>
);
