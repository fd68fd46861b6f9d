// The findings of a report: each cause once, with its consequences and its remedy below it.
import { Group, Stack, Text } from "@mantine/core";
import { useLocation } from "wouter";
import { type Finding, nodeOf } from "../api/status";
import { Notice, PageLink, Prose, Status, toneOf } from "./widgets";

const PAGE_OF_CAUSE: Record<string, [href: string, label: string]> = {
  backupTargetUnavailable: ["/backups", "Backups"],
  recurringJobFailing: ["/jobs", "Recurring jobs"],
  orphans: ["/nodes", "Orphans"],
};

/** Returns the label of each page that shows an object of the finding. */
function linksOf(finding: Finding) {
  const links = new Map<string, string>();
  const node = nodeOf(finding);
  if (node) links.set(`/nodes/${node}`, `Node ${node}`);
  if (finding.cause in PAGE_OF_CAUSE) links.set(...PAGE_OF_CAUSE[finding.cause]);
  for (const { examples, claims } of Object.values(finding.volumes))
    for (const name of examples) links.set(`/volumes/${name}`, `Volume ${claims?.[name] ?? name}`);
  return [...links];
}

function Entry({ finding }: { finding: Finding }) {
  const [location] = useLocation();
  const { message, details, next } = finding;
  const severity = finding.severity === "ok" ? "note" : finding.severity;
  const links = linksOf(finding).filter(([href]) => href !== location);
  return (
    <Stack component="article" aria-label={message} className="box" data-tone={toneOf(severity)} gap={6} m={0}>
      <Text size="sm" fw={600} component="div">
        <Status value={severity} /> <Prose text={message} />
      </Text>
      {details.length > 0 && (
        <ul className="consequences">
          {details.map((detail, index) => (
            <li key={index}>
              <Prose text={detail} />
            </li>
          ))}
        </ul>
      )}
      <div>
        <b>Next:</b> <Prose text={next} />
      </div>
      {links.length > 0 && (
        <Group gap="2px 16px">
          {links.map(([href, label]) => (
            <PageLink key={href} href={href}>
              {label}
            </PageLink>
          ))}
        </Group>
      )}
    </Stack>
  );
}

export const Findings = ({ findings = [], error }: { findings?: Finding[]; error?: string }) => (
  <>
    {error && <Notice text={`The problems cannot be loaded: ${error}`} />}
    {findings.map((finding) => (
      <Entry key={`${finding.cause} ${finding.object || Object.keys(finding.volumes)}`} finding={finding} />
    ))}
  </>
);
