// Backing images and engine images.
import { addEngineImage, createImage, engineImageActions, imageActions, uploadImage } from "../actions/cluster";
import { useObjects } from "../api/store";
import type { BackingImage, EngineImage } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, statusColumn } from "../components/DataTable";
import { Page, Section, Status } from "../components/widgets";
import { bytes } from "../model/format";
import { condition, nameOf, obstacle, reasonOf } from "../model/objects";

const BACKING_COLUMNS: Column<BackingImage>[] = [
  { title: "Name", value: nameOf },
  {
    title: "State",
    value: ({ status }) => status?.state,
    cell: ({ status }) => (
      <Status
        value={status?.state ?? "pending"}
        percent={status?.state === "pending" ? status.import?.progress : undefined}
        note={status?.message}
      />
    ),
  },
  { title: "Size", value: ({ status }) => status?.size, cell: ({ status }) => bytes(status?.size) },
  { title: "Ready copies", value: ({ status }) => status?.readyCopies ?? 0 },
  { title: "Minimum copies", value: ({ spec }) => spec.minNumberOfCopies },
];

const ENGINE_COLUMNS: Column<EngineImage>[] = [
  { title: "Name", value: nameOf },
  { title: "Version", value: ({ status }) => status?.version },
  statusColumn(
    "State",
    ({ status }) => reasonOf(status, "Deployed"),
    ({ status }) => obstacle(status, "Deployed"),
  ),
  { title: "Used by", value: ({ status }) => condition(status, "InUse")?.message },
];

export function Images() {
  return (
    <Page title="Images">
      <Section
        title="Backing images"
        controls={
          <>
            <ActionButton action={uploadImage} />
            <ActionButton action={createImage} primary />
          </>
        }
      >
        <DataTable
          label="backing images"
          listing={useObjects("BackingImage")}
          columns={BACKING_COLUMNS}
          rowKey={nameOf}
          actions={imageActions}
          empty="There are no backing images. A backing image is a disk image from which volumes start as thin clones."
        />
      </Section>
      <Section title="Engine images" controls={<ActionButton action={addEngineImage} />}>
        <DataTable
          label="engine images"
          listing={useObjects("EngineImage")}
          columns={ENGINE_COLUMNS}
          rowKey={nameOf}
          actions={engineImageActions}
          empty="There are no engine images. The nodes run the executable that was installed with their agents."
        />
      </Section>
    </Page>
  );
}
