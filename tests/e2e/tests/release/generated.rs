//! Checks that the files generated from the binaries, the schemas and the chart are up to date. `make generated`
//! rewrites them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use addax_api::setting::{SETTINGS, SettingType};
use e2e::engine::Engine;
use e2e::helm::{ROOT, helm};
use serde_json::Value;

fn is_recording() -> bool {
    std::env::var_os("ADDAX_RECORD").is_some()
}

fn holds(file: &str, made: &str) {
    let path = Path::new(ROOT).join(file);
    let is_current = fs::read_to_string(&path).is_ok_and(|old| old == made);
    // Other tests render the chart concurrently, so an unchanged file is not written.
    if !is_current {
        assert!(is_recording(), "{file} is out of date: run `make generated`");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, made).unwrap();
    }
}

fn page(name: &str, title: &str, source: &str, body: &str) {
    holds(
        &format!("docs/reference/{name}.md"),
        &format!("# {title}\n\nMade from {source} by `make generated`.\n{body}"),
    );
}

/// A page of a reference that has its own directory.
struct Page {
    /// The file name without its extension.
    name: String,
    title: String,
    /// The page's description in the index.
    about: String,
    body: String,
}

/// Checks that a directory of the reference contains exactly these pages and their index, and that the book lists them.
/// The index, which ends with `rest`, is not named `README.md`, because mdBook breaks the links to such a file.
fn directory(name: &str, title: &str, source: &str, pages: &[Page], rest: &str) {
    let mut index = "\n| Page | Contents |\n|---|---|\n".to_owned();
    let mut items = String::new();
    let mut files = vec!["index.md".to_owned()];
    for one in pages {
        let file = format!("{}.md", one.name);
        assert!(!files.contains(&file), "two pages of docs/reference/{name} are named {file}");
        page(&format!("{name}/{}", one.name), &one.title, source, &one.body);
        index += &format!("| [{}]({file}) | {} |\n", one.title, one.about);
        items += &format!("  - [{}](reference/{name}/{file})\n", one.title);
        files.push(file);
    }
    page(&format!("{name}/index"), title, source, &format!("{index}{rest}"));
    for entry in fs::read_dir(Path::new(ROOT).join("docs/reference").join(name)).unwrap() {
        let path = entry.unwrap().path();
        if !files.iter().any(|file| path.ends_with(file)) {
            assert!(is_recording(), "{} is no longer generated: run `make generated`", path.display());
            fs::remove_file(&path).unwrap();
        }
    }
    summary_lists(&format!("- [{title}](reference/{name}/index.md)\n"), &items);
}

/// Checks that the indented lines below the line `parent` of the book's table of contents are `items`.
fn summary_lists(parent: &str, items: &str) {
    // Several tests rewrite this file concurrently.
    static SUMMARY: Mutex<()> = Mutex::new(());
    let _guard = SUMMARY.lock().unwrap_or_else(PoisonError::into_inner);
    let summary = read("docs/SUMMARY.md");
    let Some((before, after)) = summary.split_once(parent) else { panic!("docs/SUMMARY.md lacks the line {parent}") };
    let rest: String = after.split_inclusive('\n').skip_while(|line| line.starts_with(' ')).collect();
    holds("docs/SUMMARY.md", &format!("{before}{parent}{items}{rest}"));
}

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(file)).unwrap()
}

/// Text as one cell of a table.
fn cell(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

const FIELDS: &str = "| Field | Type | Default | |\n|---|---|---|---|\n";

/// A row for each field beneath a JSON schema. `defaults` has those that the schema does not.
fn fields(schema: &Value, path: &str, defaults: &Value, rows: &mut String) {
    let map = &schema["additionalProperties"];
    for (inner, mark) in [(&schema["items"], "[]"), (map, ".*")] {
        if inner.is_object() {
            fields(inner, &format!("{path}{mark}"), &Value::Null, rows);
        }
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        let default = Some(&field["default"]).filter(|given| !given.is_null()).unwrap_or(&defaults[name]);
        let is_required = schema["required"].as_array().is_some_and(|all| all.contains(&name.as_str().into()));
        let shown = match default {
            Value::Null if is_required => "required".to_owned(),
            Value::Null => String::new(),
            _ if field["properties"].is_object() => String::new(),
            value => format!("`{value}`"),
        };
        let about = cell(field["description"].as_str().unwrap_or_default());
        *rows += &format!("| `{}` | {} | {} | {about} |\n", &path[1..], cell(&kind(field)), cell(&shown));
        fields(field, &path, default, rows);
    }
}

fn kind(field: &Value) -> String {
    if let Some(words) = field["enum"].as_array() {
        let words =
            words.iter().filter(|word| !word.is_null()).map(|word| format!("`{}`", word.to_string().trim_matches('"')));
        return words.collect::<Vec<_>>().join(", ");
    }
    if let Some(types) = field["type"].as_array() {
        return types.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or ");
    }
    let bound = |key, word| field[key].as_f64().map(|limit| format!(" {word} {limit}")).unwrap_or_default();
    match field["type"].as_str() {
        Some("array") => format!("list of {}", kind(&field["items"])),
        Some("object") if field["additionalProperties"].is_object() => {
            format!("map to {}", kind(&field["additionalProperties"]))
        }
        Some(name) => format!("{name}{}{}", bound("minimum", "from"), bound("maximum", "to")),
        None if field["x-kubernetes-int-or-string"] == true => "bytes or quantity".to_owned(),
        None => "value".to_owned(),
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn kinds() {
    let text = |value: &Value| cell(value.as_str().unwrap_or_default());
    let mut pages = Vec::new();
    for definition in addax_api::crds() {
        let spec = serde_json::to_value(definition).unwrap()["spec"].take();
        let mut body = String::new();
        for version in spec["versions"].as_array().unwrap() {
            let schema = &version["schema"]["openAPIV3Schema"];
            body +=
                &format!("\n## `addax.io/{}`\n{}\n\n{FIELDS}", text(&version["name"]), text(&schema["description"]));
            fields(schema, "", &Value::Null, &mut body);
        }
        let title = text(&spec["names"]["kind"]);
        let about = text(&spec["versions"][0]["schema"]["openAPIV3Schema"]["description"]);
        pages.push(Page { name: title.to_lowercase(), title, about, body });
    }
    directory("kinds", "API kinds", "the definitions", &pages, "");
}

/// Replaces the comments of a values file with the schema's description of each key that starts a line.
fn with_descriptions(values: &str, schema: &Value) -> String {
    let mut text =
        "# `make generated` copies the comments in this file from the descriptions in values.schema.json.\n".to_owned();
    let mut path = Vec::new();
    for line in values.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        let (indent, entry) = line.split_at(line.len() - line.trim_start().len());
        path.truncate(indent.len() / 2);
        path.push(entry.split(':').next().unwrap());
        let field = path.iter().fold(schema, |parent, name| &parent["properties"][*name]);
        let mut rows: Vec<String> = Vec::new();
        for word in field["description"].as_str().unwrap_or_default().split_whitespace() {
            match rows.last_mut() {
                Some(row) if row.len() + word.len() < 120 => *row += &format!(" {word}"),
                _ => rows.push(format!("{indent}# {word}")),
            }
        }
        text.extend(indent.is_empty().then_some('\n'));
        text.extend(rows.iter().map(String::as_str).chain([line]).flat_map(|row| [row, "\n"]));
    }
    text
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn values_of_the_chart() {
    let schema = serde_json::from_str(&read("deploy/values.schema.json")).unwrap();
    let values = read("deploy/values.yaml");
    let mut body = format!("\n{FIELDS}");
    fields(&schema, "", &serde_saphyr::from_str(&values).unwrap(), &mut body);
    page("chart", "Values of the chart", "its schema and its defaults", &body);
    holds("deploy/values.yaml", &with_descriptions(&values, &schema));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn setting_rules_of_the_chart() {
    let mut text =
        "# Made from the definitions of the settings by `make generated`. templates/checks.yaml validates `settings` with it.\n"
            .to_owned();
    for info in SETTINGS {
        let rule = match info.type_ {
            SettingType::Bool => "pattern: '^(true|false)$'".to_owned(),
            SettingType::Name => "pattern: '^[-.a-z0-9]{1,63}$'".to_owned(),
            SettingType::Word(words) => format!("pattern: '^({})$'", words.join("|")),
            SettingType::Integer { min, max } => format!("pattern: '^[0-9]{{1,9}}$', min: {min}, max: {max}"),
        };
        text += &format!("{}: {{ allowed: \"{}\", {rule} }}\n", info.name, info.type_.allowed());
    }
    holds("deploy/setting-rules.yaml", &text);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn class_parameters_of_the_chart() {
    let mut text =
        "# Made by `make generated`. templates/checks.yaml validates `storageClass.parameters` with it.\n".to_owned();
    text.extend(addax_csi::parameters::PARAMETERS.iter().map(|parameter| format!("- {}\n", parameter.name)));
    holds("deploy/class-parameters.yaml", &text);
}

/// The output of a command's `--help`.
struct Help {
    /// The first line.
    about: String,
    /// The text as a code block, without the options that the command's parents have shown.
    block: String,
    /// The options that the command and its parents have shown.
    options: Vec<String>,
    /// The heading of each list of subcommands, with their names.
    groups: Vec<(String, Vec<String>)>,
}

fn help_of(words: &[&str], shown: &[String]) -> Help {
    let mut command = Command::new(e2e::programs::program(words[0]).unwrap());
    let output = command.args(&words[1..]).arg("--help").env_clear().output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let mut paragraphs: Vec<String> = Vec::new();
    let mut options: Vec<String> = shown.to_vec();
    for line in help.lines().map(str::trim_end) {
        let is_option = (line.starts_with("  -") || line.starts_with("      --")) && !line.starts_with("       ");
        match paragraphs.last_mut() {
            Some(last) if !is_option && (line.starts_with(' ') && last.starts_with(' ')) => {
                *last += &format!(" {}", line.trim())
            }
            _ if line.is_empty() => {}
            _ if is_option || !line.starts_with("  ") || line.starts_with("   ") => paragraphs.push(line.to_owned()),
            _ => paragraphs.push(format!("\t{}", line.trim())),
        }
    }
    let mut block = "```\n".to_owned();
    for paragraph in paragraphs.iter().filter(|one| !shown.contains(&cell(one))) {
        block += &format!("{}\n", paragraph.replace('\t', "  "));
        options.extend(paragraph.starts_with(' ').then(|| cell(paragraph)));
    }
    block += "```\n";
    let is_list = |heading: &str| heading == "Commands" || heading.ends_with(" commands");
    let sections = help.split("\n\n").filter_map(|section| section.split_once(":\n"));
    let mut groups = Vec::new();
    for (heading, lines) in sections.filter(|(heading, _)| is_list(heading)) {
        let names = lines.lines().filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help");
        groups.push((heading.to_owned(), names.map(str::to_owned).collect::<Vec<_>>()));
    }
    Help { about: cell(help.lines().next().unwrap()), block, options, groups }
}

/// The help of a command, followed by a section for each command beneath it.
fn with_subcommands(words: &[&str], help: &Help) -> String {
    let mut body = help.block.clone();
    for name in help.groups.iter().flat_map(|(_, names)| names) {
        let words = [words, &[name.as_str()]].concat();
        body += &format!("\n## {}\n{}", words.join(" "), with_subcommands(&words, &help_of(&words, &help.options)));
    }
    body
}

/// The page of a command that has subcommands. It begins with the line `note`.
fn command_page(words: &[&str], help: &Help, note: &str) -> Page {
    Page {
        name: words[words.len() - 1].to_owned(),
        title: words.join(" "),
        about: help.about.clone(),
        body: format!("{note}\n{}", with_subcommands(words, help)),
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn command_lines() {
    const NOTE: &str = "Every command also accepts the [global options](index.md#addax).\n";
    let addax = help_of(&["addax"], &[]);
    let mut pages = Vec::new();
    let mut nouns = Vec::new();
    for (heading, names) in &addax.groups {
        let mut listed = Vec::new();
        let mut body = NOTE.to_owned();
        for name in names {
            let words = ["addax", name.as_str()];
            let help = help_of(&words, &addax.options);
            if help.groups.is_empty() {
                listed.push(format!("`{name}`"));
                body += &format!("\n## addax {name}\n{}", help.block);
            } else {
                nouns.push(command_page(&words, &help, NOTE));
            }
        }
        if !listed.is_empty() {
            let name = heading.to_lowercase().replace(' ', "-");
            pages.push(Page { name, title: heading.clone(), about: listed.join(", "), body });
        }
    }
    nouns.sort_by(|a, b| a.name.cmp(&b.name));
    pages.extend(nouns);
    pages.push(command_page(&["addax-engine"], &help_of(&["addax-engine"], &[]), ""));
    let rest = format!("\n## addax\nOptions are shown once, at the first command that has them.\n\n{}", addax.block);
    directory("commands", "Commands", "the programs' `--help`", &pages, &rest);
}

/// The services of a proto file with their calls, and the comments above them.
fn services(file: &str, body: &mut String) {
    let mut comment = String::new();
    for line in read(file).lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("//") {
            comment += text;
            continue;
        }
        let about = cell(&std::mem::take(&mut comment));
        match line.split([' ', '(', ')']).filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
            ["package", name] => {
                *body += &format!("\n## {}\ngRPC; the messages are in `{file}`.\n", name.trim_end_matches(';'))
            }
            ["service", name, ..] => *body += &format!("\n### {name}\n{about}\n\n| Call | |\n|---|---|\n"),
            ["rpc", name, ..] => *body += &format!("| `{name}` | {about} |\n"),
            _ => {}
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn calls() {
    let mut body = String::new();
    services("proto/addax/engine/v1/engine.proto", &mut body);
    services("proto/csi/v1/csi.proto", &mut body);
    let methods = Engine::start(&[]).unwrap().rpc("rpc_get_methods", serde_json::json!({})).unwrap();
    let mut methods: Vec<&str> = methods.as_array().unwrap().iter().map(|name| name.as_str().unwrap()).collect();
    methods.sort_unstable();
    let mut families: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for method in methods {
        families.entry(method.split('_').next().unwrap()).or_default().push(format!("`{method}`"));
    }
    body += "\n## The data plane\nJSON-RPC at its socket. Parameters and results are SPDK's; `addax_*` are between agent and engine.\n\n";
    body += "| Family | Methods |\n|---|---|\n";
    body.extend(families.iter().map(|(family, names)| format!("| {family} | {} |\n", names.join(", "))));
    page("calls", "Remote calls", "the proto files and from the engine's `rpc_get_methods`", &body);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn manifests() {
    let made = helm(None, "template addax ./deploy --no-hooks --set csi.snapshots=true").unwrap();
    // Helm releases differ in blank lines and trailing whitespace.
    let lines = made.lines().map(str::trim_end).filter(|line| !line.is_empty());
    let head = "# Made from the chart by `make generated`. Needs namespace.yaml and crds/ first (docs/reference/installation.md).";
    holds("deploy/manifests.yaml", &[head].into_iter().chain(lines).flat_map(|line| [line, "\n"]).collect::<String>());
}
