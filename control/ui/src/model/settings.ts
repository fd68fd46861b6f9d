// The definitions of the settings. The API has only their values, so the build reads the generated reference page.
import reference from "../../../../docs/reference/settings.md?raw";

export interface Definition {
  initial: string;
  allowed: string;
  description: string;
  options?: string[];
}

export const DEFINITIONS = new Map<string, Definition>(
  [...reference.matchAll(/^\| `(.+?)` \| `(.*?)` \| (.+?) \| (.+) \|$/gm)].map(
    ([, name, initial, allowed, description]) => {
      const options = allowed === "true or false" ? ["true", "false"] : /^one of (.+)/.exec(allowed)?.[1].split(", ");
      return [name, { initial, allowed, description, options }];
    },
  ),
);
