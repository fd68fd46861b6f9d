// A table with search, sorting, selection and pagination. Only one page is rendered, so its cost barely depends on the number of rows.
import {
  Checkbox,
  Group,
  NativeSelect,
  Pagination,
  Stack,
  Table,
  Text,
  TextInput,
  UnstyledButton,
  VisuallyHidden,
} from "@mantine/core";
import { type ReactNode, useDeferredValue, useMemo, useState } from "react";
import type { Actions } from "../actions/action";
import type { Listing } from "../api/store";
import { namespaceOf } from "../model/claims";
import { count } from "../model/format";
import { ActionMenu } from "./actions";
import { Note, Notice, Prose, Status, Time } from "./widgets";

/** `value` is used for sorting and searching, and is displayed unless there is a `cell`. */
export interface Column<T> {
  title: string;
  value: (row: T) => string | number | undefined;
  cell?: (row: T) => ReactNode;
}

export const timeColumn = <T,>(title: string, value: (row: T) => string | undefined): Column<T> => ({
  title,
  value,
  cell: (row) => <Time value={value(row)} />,
});
export const statusColumn = <T,>(
  title: string,
  value: (row: T) => string,
  note?: (row: T) => string | undefined,
): Column<T> => ({
  title,
  value,
  cell: (row) => <Status value={value(row)} note={note?.(row)} />,
});

export const Filter = ({
  label,
  options,
  onChange,
}: {
  label: string;
  options: string[];
  onChange: (value: string) => void;
}) => (
  <NativeSelect
    size="xs"
    aria-label={`Filter by ${label}`}
    data={[{ value: "", label: `Any ${label}` }, ...options]}
    onChange={({ target }) => onChange(target.value)}
  />
);

const CLAIM = "Claim";
/** The column of `namespace/name`. A table omits it if no row has a claim, and otherwise can be filtered by namespace. */
export const claimColumn = <T,>(value: (row: T) => string | undefined): Column<T> => ({ title: CLAIM, value });

interface Props<T> {
  /** The plural noun for the rows. */
  label: string;
  listing: Listing<T>;
  /** The table is initially sorted by the first column. */
  columns: Column<T>[];
  rowKey: (row: T) => string;
  empty: string;
  descending?: boolean;
  pageSize?: number;
  searchable?: boolean;
  filters?: ReactNode;
  actions?: (row: T) => Actions;
  /** Renders the controls for the selected rows. Rows that the search or a filter hides are never included. */
  bulk?: (rows: T[]) => ReactNode;
}

export function DataTable<T>({
  label,
  listing,
  columns: allColumns,
  rowKey,
  empty,
  descending = false,
  pageSize = 25,
  searchable,
  filters,
  actions,
  bulk,
}: Props<T>) {
  const [search, setSearch] = useState("");
  const [order, setOrder] = useState({ title: allColumns[0].title, descending });
  const [wantedPage, setPage] = useState(1);
  const [keys, setKeys] = useState(new Set<string>());
  const query = useDeferredValue(search.trim().toLowerCase());

  const [namespace, setNamespace] = useState("");
  const [columns, namespaces, items] = useMemo(() => {
    const claim = allColumns.find(({ title }) => title === CLAIM);
    const of = (row: T) => namespaceOf(claim?.value(row) as string | undefined);
    // The chosen namespace stays an option when its last row disappears.
    const found = [...new Set([namespace, ...listing.items.map(of)])].filter((one): one is string => !!one).sort();
    return [
      found.length ? allColumns : allColumns.filter((column) => column !== claim),
      found,
      namespace ? listing.items.filter((row) => of(row) === namespace) : listing.items,
    ];
  }, [allColumns, listing.items, namespace]);

  const rows = useMemo(() => {
    const words = query.split(/\s+/);
    const matches = (row: T) => {
      const text = columns
        .map(({ value }) => value(row))
        .filter((value) => typeof value === "string")
        .join(" ")
        .toLowerCase();
      return words.every((word) => text.includes(word));
    };
    const sorted = columns.find(({ title }) => title === order.title) ?? columns[0];
    const sign = order.descending ? -1 : 1;
    return (query ? items.filter(matches) : items)
      .map((row) => ({ row, value: sorted.value(row) ?? "" }))
      .sort((a, b) => (a.value < b.value ? -sign : a.value > b.value ? sign : 0))
      .map(({ row }) => row);
  }, [items, columns, query, order]);

  const pages = Math.ceil(rows.length / pageSize);
  const page = Math.max(1, Math.min(wantedPage, pages));
  const first = (page - 1) * pageSize;
  const shown = rows.slice(first, first + pageSize);
  const selected = keys.size ? rows.filter((row) => keys.has(rowKey(row))) : [];
  const toggle = (key: string) =>
    setKeys(new Set(keys.has(key) ? [...keys].filter((other) => other !== key) : [...keys, key]));
  const placeholder = listing.loading
    ? `Loading ${label}…`
    : query || namespace
      ? `No ${label} match the search.`
      : empty;

  return (
    <Stack gap="xs">
      {searchable && (
        <Group gap="xs">
          <TextInput
            type="search"
            size="xs"
            w={{ base: "100%", sm: 260 }}
            aria-label={`Search ${label}`}
            placeholder={`Search ${label}`}
            value={search}
            onChange={({ target }) => {
              setSearch(target.value);
              setPage(1);
            }}
          />
          {namespaces.length > 0 && <Filter label="namespace" options={namespaces} onChange={setNamespace} />}
          {filters}
          {selected.length > 0 && (
            <Group gap="xs" ml="auto">
              <Note>{count(selected.length)} selected</Note>
              {bulk?.(selected)}
            </Group>
          )}
        </Group>
      )}
      {listing.error && <Notice text={`The ${label} cannot be loaded: ${listing.error}`} />}
      {rows.length === 0 && !listing.error && (
        <Text size="sm" c="dimmed" ta="center" py="md">
          <Prose text={placeholder} />
        </Text>
      )}
      {rows.length > 0 && (
        <Table.ScrollContainer minWidth={0} type="native" pos="relative">
          <Table className="data-table" aria-label={label} highlightOnHover verticalSpacing={6}>
            <Table.Thead>
              <Table.Tr>
                {bulk && (
                  <Table.Th w={36}>
                    <Checkbox
                      size="xs"
                      aria-label={`Select all matching ${label}`}
                      checked={selected.length === rows.length}
                      indeterminate={selected.length > 0 && selected.length < rows.length}
                      onChange={() => setKeys(new Set(selected.length ? [] : rows.map(rowKey)))}
                    />
                  </Table.Th>
                )}
                {columns.map(({ title }) => {
                  const isSorted = title === order.title;
                  return (
                    <Table.Th
                      key={title}
                      className="nowrap"
                      aria-sort={isSorted ? (order.descending ? "descending" : "ascending") : undefined}
                    >
                      <UnstyledButton
                        fz="xs"
                        fw={600}
                        c="dimmed"
                        onClick={() => setOrder({ title, descending: isSorted && !order.descending })}
                      >
                        {title} <span aria-hidden>{isSorted && (order.descending ? "↓" : "↑")}</span>
                      </UnstyledButton>
                    </Table.Th>
                  );
                })}
                {actions && (
                  <Table.Th w={48}>
                    <VisuallyHidden>Actions</VisuallyHidden>
                  </Table.Th>
                )}
              </Table.Tr>
            </Table.Thead>
            <Table.Tbody>
              {shown.map((row) => {
                const key = rowKey(row);
                return (
                  <Table.Tr key={key}>
                    {bulk && (
                      <Table.Td>
                        <Checkbox
                          size="xs"
                          aria-label={`Select ${key}`}
                          checked={keys.has(key)}
                          onChange={() => toggle(key)}
                        />
                      </Table.Td>
                    )}
                    {columns.map(({ title, value, cell = value }) => (
                      <Table.Td key={title} data-title={title}>
                        <div>{cell(row)}</div>
                      </Table.Td>
                    ))}
                    {actions && (
                      <Table.Td className="actions">
                        <ActionMenu subject={key} actions={() => actions(row)} />
                      </Table.Td>
                    )}
                  </Table.Tr>
                );
              })}
            </Table.Tbody>
          </Table>
        </Table.ScrollContainer>
      )}
      {pages > 1 && (
        <Group justify="space-between">
          <Note>
            {count(first + 1)}–{count(first + shown.length)} of {count(rows.length)}
            {listing.loading && " (loading more…)"}
          </Note>
          <Pagination
            size="sm"
            total={pages}
            value={page}
            onChange={setPage}
            getControlProps={(control) => ({ "aria-label": `Go to the ${control} page` })}
          />
        </Group>
      )}
    </Stack>
  );
}
