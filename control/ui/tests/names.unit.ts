// Tests that the web UI names objects as the command line does.
import { expect, test } from "@playwright/test";
import { givenName, qualifiedName } from "../src/model/names";

test("a qualified name is the one that the command line computes", () => {
  expect(qualifiedName("b", "before-upgrade")).toBe("before-upgrade-819424fd7e635690");
  expect(qualifiedName("b", "n".repeat(63))).toHaveLength(63);
});

test("an object is shown under its given name if that is a label", () => {
  const shown = (spec: object) => givenName({ metadata: { name: "object" }, spec: { volume: "v", ...spec } });
  const specs = [{}, { name: "daily" }, { storedName: "found" }, { storedName: "Not a label" }];
  expect(specs.map(shown)).toStrictEqual(["object", "daily", "found", "object"]);
});
