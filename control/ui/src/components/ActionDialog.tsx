// The one dialog for all actions: a form, the equivalent command, and a typed confirmation if the action is destructive.
import { Button, Checkbox, Group, Modal, NativeSelect, SimpleGrid, Stack, Text, TextInput } from "@mantine/core";
import { useMounted } from "@mantine/hooks";
import { notifications } from "@mantine/notifications";
import { type FormEvent, useEffect, useRef, useState } from "react";
import type { Action, Field, Values } from "../actions/action";
import { messageOf } from "../api/http";
import { useObjects } from "../api/store";
import { nameOf } from "../model/objects";
import { Command, Note, Notice, Prose } from "./widgets";

interface InputProps {
  field: Field;
  value: string;
  autoFocus: boolean;
  onChange: (value: string) => void;
}

function Input({ field, value, autoFocus, onChange }: InputProps) {
  const { label, hint: description, type, required, placeholder } = field;
  const common = { label, description, "data-autofocus": autoFocus || undefined };
  if (type === "switch") {
    return (
      <Checkbox
        {...common}
        style={{ alignSelf: "center" }}
        checked={!!value}
        onChange={({ target }) => onChange(target.checked ? "true" : "")}
      />
    );
  }
  const props = {
    ...common,
    required,
    value,
    onChange: (event: { target: { value: string } }) => onChange(event.target.value),
  };
  const options = type === "boolean" ? ["true", "false"] : field.options;
  if (!options) {
    const inputType = type === "number" || type === "password" ? type : "text";
    return (
      <TextInput {...props} type={inputType} min={0} placeholder={placeholder} autoComplete="off" spellCheck={false} />
    );
  }
  const empty = options.includes(field.initial ?? "") ? [] : [{ value: "", label: required ? "Choose…" : "Not set" }];
  return <NativeSelect {...props} value={options.includes(value) ? value : ""} data={[...empty, ...options]} />;
}

function ObjectInput({ field, ...props }: InputProps) {
  const { kind, filter = () => true } = field.source!;
  const { items, loading, error } = useObjects(kind);
  const options = items.filter(filter).map(nameOf).sort();
  const hint =
    field.required && !loading && !options.length ? `No suitable ${kind} exists. Create one first.` : field.hint;
  // A user who may not list the kind can still type a name.
  return <Input {...props} field={error ? field : { ...field, options, hint }} />;
}

export function ActionDialog({ action, onClose }: { action: Action; onClose: () => void }) {
  const { title, fields = [], confirm, run } = action;
  const [entered, setEntered] = useState<Values>({});
  const [typed, setTyped] = useState("");
  const [expanded, setExpanded] = useState(false);
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const isOpen = useRef(true);
  useEffect(() => () => void (isOpen.current = false), []);
  // The focus moves into the dialog only if the dialog is mounted closed.
  const opened = useMounted();

  const valuesOf = (given: Field[]): Values =>
    Object.fromEntries(
      fields.map((field) => [
        field.name,
        (given.includes(field) ? entered[field.name]?.trim() : undefined) ?? field.initial ?? "",
      ]),
    );
  const visible = fields.filter((field) => field.visible?.(valuesOf(fields)) ?? true);
  // Text that remains in a hidden field has no effect.
  const values = valuesOf(visible);
  const placeholders = visible
    .filter(({ name, required }) => required && !values[name])
    .map(({ name }) => [name, name.replace(/.*\./, "").toUpperCase()]);
  const basic = visible.filter((field) => !field.advanced);
  const more = visible.filter((field) => field.advanced);
  // An optional switch does not take the focus from the confirmation.
  const focused = confirm && basic.every(({ type }) => type === "switch") ? undefined : basic[0];
  const warning = action.warning?.(values);
  const isConfirmed = !confirm || typed === confirm;

  async function submit(event: FormEvent) {
    event.preventDefault();
    if (!run || busy || !isConfirmed) return;
    setBusy(true);
    setError("");
    const notification = { title, closeButtonProps: { "aria-label": "Dismiss" } };
    try {
      const result = await run(values);
      const hasResult = typeof result === "string";
      notifications.show({
        ...notification,
        autoClose: hasResult ? 15_000 : 4000,
        message: <Prose text={hasResult ? result : "The request was accepted."} />,
      });
      if (isOpen.current) onClose();
    } catch (failure) {
      setError(messageOf(failure));
      // The user may close the dialog while a long operation runs.
      if (!isOpen.current)
        notifications.show({
          ...notification,
          color: "red",
          autoClose: false,
          message: <Prose text={messageOf(failure)} />,
        });
    }
    setBusy(false);
  }

  const inputs = (shown: Field[]) =>
    shown.length > 0 && (
      <SimpleGrid
        cols={{ base: 1, xs: shown.length > 7 || shown === more ? 2 : 1 }}
        spacing="sm"
        style={{ alignItems: "end" }}
      >
        {shown.map((field) => {
          const Component = field.source ? ObjectInput : Input;
          return (
            <Component
              key={field.name}
              field={field}
              autoFocus={field === focused}
              value={entered[field.name] ?? field.initial ?? ""}
              onChange={(value) => setEntered((old) => ({ ...old, [field.name]: value }))}
            />
          );
        })}
      </SimpleGrid>
    );

  return (
    <Modal
      opened={opened}
      onClose={onClose}
      title={title}
      size="lg"
      returnFocus={false}
      closeOnClickOutside={false}
      transitionProps={{ duration: 0 }}
      closeButtonProps={{ "aria-label": "Close dialog" }}
      styles={{ title: { fontWeight: 600, fontSize: "1.1rem" }, content: { scrollPaddingBlock: "4rem 12rem" } }}
    >
      <form onSubmit={submit}>
        <Stack gap="sm">
          <Text size="sm">
            <Prose text={action.description} />
          </Text>
          {inputs(basic)}
          {warning && <Notice tone="warn" text={warning} />}
          {more.length > 0 && (
            <Button
              variant="default"
              size="compact-xs"
              w="fit-content"
              aria-expanded={expanded}
              onClick={() => setExpanded(!expanded)}
            >
              {expanded ? "Fewer options" : "More options"}
            </Button>
          )}
          {expanded && inputs(more)}
          <Stack gap="sm" className="dialog-footer">
            <Stack gap={4}>
              <Note>{run ? "Equivalent command" : "This operation is available only on the command line."}</Note>
              <Command text={action.command({ ...values, ...Object.fromEntries(placeholders) })} />
            </Stack>
            {confirm && (
              <TextInput
                label={`Type "${confirm}" to confirm`}
                value={typed}
                onChange={({ target }) => setTyped(target.value)}
                autoComplete="off"
                data-autofocus={!focused || undefined}
              />
            )}
            {error && <Notice text={error} />}
            <Group justify="flex-end" gap="xs">
              <Button variant="default" onClick={onClose}>
                {run && !busy ? "Cancel" : "Close"}
              </Button>
              {run && (
                <Button type="submit" color={confirm && "red.9"} loading={busy} disabled={!isConfirmed}>
                  {action.label === "Edit" ? "Save" : action.label}
                </Button>
              )}
            </Group>
          </Stack>
        </Stack>
      </form>
    </Modal>
  );
}
