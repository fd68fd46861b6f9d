// The buttons and menus that open an action's dialog. They are disabled in a read-only session, which the server also enforces.
import { ActionIcon, Button, Menu } from "@mantine/core";
import { type PropsWithChildren, createContext, useContext, useState } from "react";
import type { Action, Actions } from "../actions/action";
import { useReadOnly } from "../api/session";
import { ActionDialog } from "./ActionDialog";

const OpenAction = createContext<(action: Action, opener: HTMLElement | null) => void>(() => {});

export function ActionProvider({ children }: PropsWithChildren) {
  const [current, setCurrent] = useState<{ action: Action; opener: HTMLElement | null; key: number }>();
  const [open] = useState(
    () => (action: Action, opener: HTMLElement | null) => setCurrent({ action, opener, key: performance.now() }),
  );
  const close = () => {
    setCurrent(undefined);
    // The dialog must release the focus first.
    setTimeout(() => current?.opener?.focus());
  };
  return (
    <OpenAction value={open}>
      {children}
      {current && <ActionDialog key={current.key} action={current.action} onClose={close} />}
    </OpenAction>
  );
}

/** `action` can be a function, so that a bulk action on thousands of volumes is built only when it is opened. */
export function ActionButton({
  action,
  label,
  primary,
}: {
  action: Action | (() => Action);
  label?: string;
  primary?: boolean;
}) {
  const open = useContext(OpenAction);
  return (
    <Button
      size="xs"
      variant={primary ? "filled" : "default"}
      disabled={useReadOnly()}
      onClick={(event) => open(typeof action === "function" ? action() : action, event.currentTarget)}
    >
      {"label" in action ? action.label : label}
    </Button>
  );
}

export function ActionMenu({ subject, actions }: { subject: string; actions: () => Actions }) {
  const open = useContext(OpenAction);
  const [opened, setOpened] = useState(false);
  const [button, setButton] = useState<HTMLElement | null>(null);
  return (
    <Menu
      opened={opened}
      onChange={setOpened}
      position="bottom-end"
      shadow="md"
      withInitialFocusPlaceholder={false}
      transitionProps={{ duration: 0 }}
    >
      <Menu.Target>
        <ActionIcon ref={setButton} variant="default" aria-label={`Actions for ${subject}`} disabled={useReadOnly()}>
          ⋯
        </ActionIcon>
      </Menu.Target>
      <Menu.Dropdown>
        {opened &&
          actions().map(
            (action) =>
              action && (
                <Menu.Item
                  key={action.label}
                  py={5}
                  c={action.confirm && "var(--bad)"}
                  onClick={() => open(action, button)}
                >
                  {action.label}
                </Menu.Item>
              ),
          )}
      </Menu.Dropdown>
    </Menu>
  );
}
