// The frame around all pages: login gate, header, navigation and routes.
import { AppShell, Burger, Button, Group, Text, useComputedColorScheme, useMantineColorScheme } from "@mantine/core";
import { useDisclosure } from "@mantine/hooks";
import { Link, Route, Switch, useLocation } from "wouter";
import { logOut, useLogin } from "./api/session";
import { useConnected } from "./api/store";
import { ActionProvider } from "./components/actions";
import { Brand, Page, Status } from "./components/widgets";
import { Backups } from "./pages/Backups";
import { Dashboard, Events } from "./pages/Dashboard";
import { Images } from "./pages/Images";
import { Jobs } from "./pages/Jobs";
import { Login } from "./pages/Login";
import { NodeDetail } from "./pages/NodeDetail";
import { Nodes } from "./pages/Nodes";
import { Settings, Support } from "./pages/Settings";
import { VolumeDetail } from "./pages/VolumeDetail";
import { Volumes } from "./pages/Volumes";

const PAGES = [
  ["/", "Dashboard", Dashboard],
  ["/volumes", "Volumes", Volumes],
  ["/nodes", "Nodes and disks", Nodes],
  ["/backups", "Backups", Backups],
  ["/jobs", "Recurring jobs", Jobs],
  ["/images", "Images", Images],
  ["/events", "Events", Events],
  ["/settings", "Settings", Settings],
  ["/support", "Support", Support],
] as const;

export function App() {
  const { pending, session } = useLogin();
  const [location] = useLocation();
  const [menuOpen, menu] = useDisclosure();
  const connected = useConnected();
  const otherScheme = useComputedColorScheme() === "dark" ? "light" : "dark";
  const { setColorScheme } = useMantineColorScheme();
  if (pending) return null;
  if (!session) return <Login />;
  // On a phone, the header has no room for these, so they are in the navigation.
  const controls = (
    <>
      <Button variant="default" size="xs" onClick={() => setColorScheme(otherScheme)}>
        Use {otherScheme} theme
      </Button>
      <Button variant="default" size="xs" onClick={logOut}>
        Log out
      </Button>
    </>
  );
  return (
    <ActionProvider>
      <AppShell
        header={{ height: 52 }}
        navbar={{ width: 180, breakpoint: "sm", collapsed: { mobile: !menuOpen } }}
        padding={{ base: "xs", sm: "lg" }}
      >
        <AppShell.Header>
          <Group h="100%" px="md" gap="sm" wrap="nowrap">
            <Burger opened={menuOpen} onClick={menu.toggle} hiddenFrom="sm" size="sm" aria-label="Navigation" />
            <Brand />
            <Group ml="auto" gap="sm" role="status">
              {!connected && <Status value="reconnecting" note="The data on this page may be stale." />}
              {session.readOnly && <Status value="read-only" />}
            </Group>
            <Text size="sm" c="dimmed" truncate visibleFrom="sm">
              {session.user}
            </Text>
            <Group gap="sm" wrap="nowrap" visibleFrom="sm">
              {controls}
            </Group>
          </Group>
        </AppShell.Header>
        <AppShell.Navbar p="xs">
          {PAGES.map(([path, title]) => (
            <Link
              key={path}
              href={path}
              className="nav-link"
              onClick={menu.close}
              aria-current={location === path || location.startsWith(`${path}/`) ? "page" : undefined}
            >
              {title}
            </Link>
          ))}
          <Group gap="sm" p="sm" hiddenFrom="sm">
            {controls}
          </Group>
        </AppShell.Navbar>
        <AppShell.Main>
          <Switch>
            {PAGES.map(([path, , component]) => (
              <Route key={path} path={path} component={component} />
            ))}
            <Route path="/volumes/:name">{({ name }) => <VolumeDetail key={name} name={name} />}</Route>
            <Route path="/nodes/:name">{({ name }) => <NodeDetail key={name} name={name} />}</Route>
            <Route>
              <Page title="Page not found">This address does not exist. Choose a page from the navigation.</Page>
            </Route>
          </Switch>
        </AppShell.Main>
      </AppShell>
    </ActionProvider>
  );
}
