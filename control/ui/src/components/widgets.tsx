// Small presentational components that all pages share. A state is always conveyed by text as well as by color.
import { Anchor, Button, Code, CopyButton, Group, Paper, Progress, Stack, Text, Title } from "@mantine/core";
import { useDocumentTitle } from "@mantine/hooks";
import { Fragment, type PropsWithChildren, type ReactNode } from "react";
import { Link } from "wouter";
import logo from "../logo.svg";
import { bytes, time } from "../model/format";

const TONES = {
  good: [
    "healthy",
    "attached",
    "ready",
    "in sync",
    "running",
    "completed",
    "available",
    "schedulable",
    "scheduled",
    "deployed",
    "applied",
    "keys required",
  ],
  warn: [
    "degraded",
    "warning",
    "disabled",
    "suspended",
    "no volumes",
    "out of sync",
    "quarantined",
    "reconnecting",
    "no authentication",
    "low space",
    "deletion pending",
  ],
  bad: ["faulted", "critical", "failed", "lost", "error", "unavailable", "restore failed", "rejected", "not ready"],
  busy: [
    "creating",
    "attaching",
    "detaching",
    "deleting",
    "restoring",
    "loading",
    "rebuilding",
    "maintenance",
    "pending",
    "in progress",
    "evicting",
    "standby",
    "starting",
  ],
};
export const toneOf = (state: string) =>
  Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? "neutral";

export const Brand = () => (
  <Group gap="xs" wrap="nowrap">
    <img src={logo} alt="" width={26} height={26} />
    <Text fw={700} size="lg">
      Addax
    </Text>
  </Group>
);

export const Note = ({ children }: PropsWithChildren) => (
  <Text size="xs" c="dimmed" component="div">
    {children}
  </Text>
);

/** Renders the text in backticks as code. */
export const Prose = ({ text = "" }: { text?: string }) =>
  text.split("`").map((part, index) => (index % 2 ? <Code key={index}>{part}</Code> : part));

export const Status = ({ value, percent, note }: { value: string; percent?: number; note?: string }) => (
  <>
    <span className="status" data-tone={toneOf(value)}>
      {value}
      {percent !== undefined && ` ${percent}%`}
    </span>
    {note && (
      <Note>
        <Prose text={note} />
      </Note>
    )}
  </>
);

export const Notice = ({ tone = "bad", text }: { tone?: string; text: string }) => (
  <div className="notice" data-tone={tone} role="alert">
    <Prose text={text} />
  </div>
);

export const Time = ({ value }: { value?: string }) =>
  value && (
    <time className="nowrap" dateTime={value}>
      {time(value)}
    </time>
  );

export const PageLink = ({ href, children }: PropsWithChildren<{ href: string }>) => (
  <Anchor component={Link} href={href} inherit fw={500}>
    {children}
  </Anchor>
);

export const Meter = ({ label, part, total }: { label: string; part: number; total: number }) => (
  <Stack gap={3} miw={{ sm: 130 }}>
    <Note>
      {bytes(part)} of {bytes(total)}
    </Note>
    <Progress
      size="sm"
      aria-label={label}
      value={total ? Math.min(100, (100 * part) / total) : 0}
      color={part > 0.9 * total ? "orange" : undefined}
    />
  </Stack>
);

export const Command = ({ text }: { text: string }) => (
  <Group gap="xs" align="flex-start" wrap="nowrap">
    <pre className="command" tabIndex={0}>
      {text}
    </pre>
    <CopyButton value={text}>
      {({ copied, copy }) => (
        <Button variant="default" size="xs" h={36} flex="none" onClick={copy}>
          {copied ? "Copied" : "Copy"}
        </Button>
      )}
    </CopyButton>
  </Group>
);

/** Lists the facts that have a value. */
export const Facts = ({ facts }: { facts: Record<string, ReactNode> }) => (
  <dl className="facts">
    {Object.entries(facts).map(
      ([term, value]) =>
        !!value && (
          <Fragment key={term}>
            <dt>{term}</dt>
            <dd>{typeof value === "string" ? <Prose text={value} /> : value}</dd>
          </Fragment>
        ),
    )}
  </dl>
);

type Framed = PropsWithChildren<{ title: string; controls?: ReactNode }>;

export function Page({ title, status, controls, children }: Framed & { status?: ReactNode }) {
  useDocumentTitle(`${title} · Addax`);
  return (
    <Stack>
      <Group gap="xs" mih={36}>
        <Title order={1} mr="xs">
          {title}
        </Title>
        {status}
        <Group gap="xs" ml={{ sm: "auto" }}>
          {controls}
        </Group>
      </Group>
      {children}
    </Stack>
  );
}

export const Section = ({ title, controls, children }: Framed) => (
  <Paper component="section" aria-label={title} withBorder p="md" miw={0}>
    <Group justify="space-between" mb="xs">
      <Title order={2}>{title}</Title>
      <Group gap="xs">{controls}</Group>
    </Group>
    {children}
  </Paper>
);
