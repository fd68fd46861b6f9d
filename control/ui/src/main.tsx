// The entry point: the theme, the router and the login state.
import "@mantine/core/styles.css";
import "@mantine/notifications/styles.css";
import "./style.css";
import { type CSSVariablesResolver, MantineProvider, createTheme } from "@mantine/core";
import { Notifications } from "@mantine/notifications";
import { createRoot } from "react-dom/client";
import { Router } from "wouter";
import { useHashLocation } from "wouter/use-hash-location";
import { App } from "./App";
import { startSession } from "./api/session";

const theme = createTheme({
  primaryColor: "indigo",
  primaryShade: 7,
  defaultRadius: "md",
  respectReducedMotion: true,
  components: { Checkbox: { defaultProps: { radius: "sm" } } },
  headings: { fontWeight: "600", sizes: { h1: { fontSize: "1.5rem" }, h2: { fontSize: "1rem" } } },
});

// The library's defaults for these colors do not reach the WCAG AA contrast ratio.
const colors = (dimmed: string, anchor: string) => ({
  "--mantine-color-dimmed": dimmed,
  "--mantine-color-anchor": anchor,
  "--mantine-color-error": "var(--bad)",
});
const variables: CSSVariablesResolver = () => ({
  variables: {},
  light: colors("#5a626b", "#3b5bdb"),
  dark: colors("#a9adb3", "#91a7ff"),
});

// The session starts first, so that the router never sees a login code.
startSession();

createRoot(document.getElementById("root")!).render(
  <MantineProvider theme={theme} defaultColorScheme="auto" cssVariablesResolver={variables}>
    <Notifications limit={3} />
    <Router hook={useHashLocation}>
      <App />
    </Router>
  </MantineProvider>,
);
