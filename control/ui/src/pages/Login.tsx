// The login page, for either a Kubernetes token or a one-time link.
import { Button, Center, Paper, Stack, Text, TextInput, Title } from "@mantine/core";
import { useDocumentTitle } from "@mantine/hooks";
import { type FormEvent, useState } from "react";
import { logIn, useLogin } from "../api/session";
import { Brand, Command, Notice } from "../components/widgets";

export function Login() {
  const { method, error } = useLogin();
  const [token, setToken] = useState("");
  useDocumentTitle("Log in · Addax");
  const submit = (event: FormEvent) => {
    event.preventDefault();
    void logIn(token.trim());
  };
  return (
    <Center component="main" mih="100vh" p="md">
      <Paper withBorder p="xl" w={480}>
        <Stack>
          <Brand />
          <Title order={1}>Log in</Title>
          {error && <Notice text={error} />}
          {method === "link" && (
            <>
              <Text size="sm">
                Run this command on the cluster's machine, and open the link that it prints. Each link works once.
              </Text>
              <Command text="addax ui link" />
            </>
          )}
          {method === "token" && (
            <Stack component="form" onSubmit={submit}>
              <Text size="sm">
                Requests run with the rights of your token. This command creates a token for a ServiceAccount:
              </Text>
              <Command text="kubectl -n addax-system create token SERVICE_ACCOUNT" />
              <TextInput
                label="Kubernetes token"
                type="password"
                required
                autoFocus
                autoComplete="off"
                value={token}
                onChange={({ target }) => setToken(target.value)}
              />
              <Button type="submit">Log in</Button>
            </Stack>
          )}
          {!method && <Button onClick={() => location.reload()}>Try again</Button>}
        </Stack>
      </Paper>
    </Center>
  );
}
