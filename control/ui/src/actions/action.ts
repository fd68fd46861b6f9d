// The declarative description of an operation, from which ActionDialog builds a form and the equivalent command.
//
// An action changes API objects as the command does. It reads the objects again before its safety checks, because the cache may
// be behind. The commands are implemented in control/cli/src/commands.
import { v4 } from "uuid";
import { messageOf } from "../api/http";
import type { Kind, Kinds, Named } from "../api/types";
import { parseList, plural, quote } from "../model/format";

/** The text of each field by name. A checked checkbox is "true", and an unchecked one is empty. */
export type Values = Record<string, string>;

export interface Field {
  /** For `specOf`, this is the path of the field in the spec, such as `qos.iops`. */
  name: string;
  label: string;
  hint?: string;
  placeholder?: string;
  initial?: string;
  required?: boolean;
  advanced?: boolean;
  /** A `switch` is a flag without a value. A `boolean` takes true or false. `tags` share one flag, and a `list` repeats it. */
  type?: "number" | "switch" | "boolean" | "tags" | "list" | "password";
  options?: string[];
  /** The objects whose names are the options. */
  source?: { kind: Kind; filter?: (object: Named) => boolean };
  flag?: string;
  parse?: (text: string) => unknown;
  visible?: (values: Values) => boolean;
}

export interface Action {
  label: string;
  title: string;
  description: string;
  fields?: Field[];
  /** Describes the harm that the action would do with these values, or returns an empty string. */
  warning?: (values: Values) => string;
  /** Text that the user must type. It marks the action as destructive. */
  confirm?: string;
  command: (values: Values) => string;
  /** Returns a message if the result needs one. An action without `run` is available only on the command line. */
  run?: (values: Values) => Promise<string | object | void>;
}

/** Actions that do not apply to the object in its current state are falsy. */
export type Actions = (Action | false | undefined)[];

export function ensure(holds: unknown, message: string): asserts holds {
  if (!holds) throw new Error(message);
}

export const objectsOf = <K extends Kind>(kind: K, filter?: (object: Kinds[K]) => boolean) =>
  ({ kind, filter }) as Field["source"];
export const addax = (subcommand: string, ...words: string[]) => ["addax", subcommand, ...words.map(quote)].join(" ");
export const requestId = () => `ui-${v4().replaceAll("-", "")}`;
export const randomHex = (bytes: number) =>
  Array.from(crypto.getRandomValues(new Uint8Array(bytes)), (byte) => byte.toString(16).padStart(2, "0")).join("");
export const inSeconds = (seconds: number) => new Date(Date.now() + seconds * 1000).toISOString().replace(/\.\d+/, "");

export const nameField = (length: number, initial?: string): Field => ({
  name: "name",
  label: "Name",
  required: true,
  initial,
  hint: `Up to ${length} lower-case letters, digits and hyphens.`,
});

/** Fills the fields with the current values of a spec, so that only changed fields become flags and patches. */
export const editing = (fields: Field[], spec: object): Field[] =>
  fields.map((field) => {
    const value = field.name
      .split(".")
      .reduce<unknown>((parent, key) => (parent as Record<string, unknown> | undefined)?.[key], spec);
    return { ...field, initial: String(value ?? "") };
  });

/** An emptied text or tag field clears the value. Other emptied fields have no equivalent flag, so they count as unchanged. */
const changed = (fields: Field[], values: Values) =>
  fields.filter(
    ({ name, flag, type, options, initial = "" }) =>
      flag && values[name] !== initial && (values[name] !== "" || type === "tags" || (!type && !options)),
  );

/** Returns the command-line flags of the changed fields. */
export const flagsOf = (fields: Field[], values: Values) =>
  changed(fields, values).flatMap(({ name, type, flag = "" }) => {
    if (type === "switch") return [flag];
    if (type === "boolean") return [`${flag}=${values[name]}`];
    if (type === "list") return parseList(values[name]).flatMap((item) => [flag, item]);
    return [flag, type === "tags" ? parseList(values[name]).join(",") : values[name]];
  });

const isChecked = (text: string) => text === "true";
const PARSERS = {
  number: Number,
  switch: isChecked,
  boolean: isChecked,
  tags: parseList,
  list: parseList,
  password: String,
};

/** Returns the part of a spec that the changed fields set. */
export function specOf(fields: Field[], values: Values) {
  const spec: Record<string, unknown> = {};
  for (const { name, type, parse = type ? PARSERS[type] : String } of changed(fields, values)) {
    const [key, nested] = name.split(".");
    spec[key] = nested ? { ...(spec[key] as object), [nested]: parse(values[name]) } : parse(values[name]);
  }
  return spec;
}

const BULK_CONCURRENCY = 4;

/** Applies one action to several volumes. A failure on one volume does not stop the others. */
export function bulk<T extends Named>(volumes: T[], actionOf: (volume: T) => Action): Action {
  const actions = volumes.map(actionOf);
  const [first] = actions;
  if (actions.length === 1) return first;
  const subject = plural(volumes.length, "volume");
  return {
    ...first,
    title: `${first.label}: ${subject}`,
    confirm: first.confirm && subject,
    warning: (values) => actions.flatMap((action) => action.warning?.(values) || []).join("\n"),
    command: (values) => actions.map((action) => action.command(values)).join("\n"),
    async run(values) {
      const queue = actions.entries();
      const failures: string[] = [];
      const work = async () => {
        for (const [index, action] of queue) {
          await action
            .run?.(values)
            .catch((error) => failures.push(`${volumes[index].metadata.name}: ${messageOf(error)}`));
        }
      };
      await Promise.all(Array.from({ length: BULK_CONCURRENCY }, work));
      ensure(
        !failures.length,
        [`The operation failed for ${failures.length} of ${subject}.`, ...failures.slice(0, 10)].join("\n"),
      );
    },
  };
}
