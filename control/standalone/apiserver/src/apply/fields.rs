//! Field paths for ownership tracking, and merging and removal by path.
//!
//! Path elements use the `FieldsV1` syntax of Kubernetes: `f:name` in a map, `k:{"key":…}` in a list of type map, and
//! `v:…` in a list of type set. Any other list is a single field.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::rest::meta;
use crate::schema::{Additional, ListType, Schema};

/// The path of a field.
pub(super) type Path = Vec<String>;
/// Fields, without what is below them.
pub(super) type Set = BTreeSet<Path>;

/// A field of an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field<'a> {
    /// Its value; `None` when it is made of other fields.
    pub(super) leaf: Option<&'a Value>,
    /// It is an entry of a list or of a free-form map, so it exists only because a manager set it.
    pub(super) is_entry: bool,
    /// It is a map with nothing in it.
    pub(super) is_empty: bool,
}

/// The schema at one position of an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape<'s> {
    schema: Option<&'s Schema>,
    is_root: bool,
}

impl<'s> Shape<'s> {
    pub(super) fn root(schema: &'s Schema) -> Self {
        Self { schema: Some(schema), is_root: true }
    }

    /// The shape of a map's field, and whether the schema does not name it.
    fn field(self, name: &str) -> (Self, bool) {
        let named = match self.schema {
            _ if self.is_root && name == "metadata" => meta::schema(),
            schema => schema.and_then(|schema| schema.properties.get(name)),
        };
        let free = match self.schema.map(|schema| &schema.additional) {
            Some(Additional::Schema(schema)) => Some(schema.as_ref()),
            _ => None,
        };
        (Self { schema: named.or(free), is_root: false }, named.is_none())
    }

    fn item(self) -> Self {
        Self { schema: self.schema.and_then(|schema| schema.items.as_deref()), is_root: false }
    }

    /// Whether the value is made of fields that can have different owners.
    fn has_parts(self, value: &Value) -> bool {
        match value {
            Value::Object(_) => self.schema.is_none_or(|schema| !schema.atomic_map),
            Value::Array(_) => self.schema.is_some_and(|schema| schema.list_type != ListType::Atomic),
            _ => false,
        }
    }

    /// The step to an item of a list.
    fn step(self, item: &Value) -> String {
        match self.schema.map(|schema| &schema.list_type) {
            Some(ListType::Map(keys)) => {
                let keys: BTreeMap<&String, &Value> = keys.iter().map(|key| (key, &item[key])).collect();
                format!("k:{}", json!(keys))
            }
            _ => format!("v:{item}"),
        }
    }

    /// All fields of an object.
    pub(super) fn fields(self, object: &Value) -> BTreeMap<Path, Field<'_>> {
        let mut all = BTreeMap::new();
        self.walk(object, &mut Path::new(), &mut all);
        all
    }

    fn walk<'a>(self, value: &'a Value, path: &mut Path, all: &mut BTreeMap<Path, Field<'a>>) {
        let named =
            value.as_object().into_iter().flatten().map(|(name, value)| (format!("f:{name}"), self.field(name), value));
        let items = value.as_array().into_iter().flatten().map(|item| (self.step(item), (self.item(), true), item));
        for (step, (shape, is_entry), value) in named.chain(items) {
            path.push(step);
            let leaf = Some(value).filter(|value| !shape.has_parts(value));
            all.insert(path.clone(), Field { leaf, is_entry, is_empty: value.as_object().is_some_and(Map::is_empty) });
            if leaf.is_none() {
                shape.walk(value, path, all);
            }
            path.pop();
        }
    }

    /// Merges `wanted` into a value and keeps its other fields. New list items are appended.
    pub(super) fn merge(self, value: &mut Value, wanted: &Value) {
        let has_parts = self.has_parts(value);
        match (value, wanted) {
            (Value::Object(fields), Value::Object(wanted)) if has_parts => {
                for (name, wanted) in wanted {
                    self.field(name).0.merge(fields.entry(name).or_insert(Value::Null), wanted);
                }
            }
            (Value::Array(items), Value::Array(wanted)) if has_parts => {
                let places: BTreeMap<String, usize> = items.iter().map(|item| self.step(item)).zip(0..).collect();
                for wanted in wanted {
                    match places.get(&self.step(wanted)) {
                        Some(at) => self.item().merge(&mut items[*at], wanted),
                        None => items.push(wanted.clone()),
                    }
                }
            }
            (value, _) => value.clone_from(wanted),
        }
    }

    /// Takes these fields out of the value that is at `path`.
    pub(super) fn remove(self, value: &mut Value, path: &mut Path, unwanted: &Set) {
        let mut stays = |step: String, shape: Self, value: &mut Value| {
            path.push(step);
            let stays = !unwanted.contains(path);
            if stays && shape.has_parts(value) {
                shape.remove(value, path, unwanted);
            }
            path.pop();
            stays
        };
        match value {
            Value::Object(fields) => fields.retain(|name, value| stays(format!("f:{name}"), self.field(name).0, value)),
            Value::Array(items) => items.retain_mut(|item| stays(self.step(item), self.item(), item)),
            _ => {}
        }
    }
}

/// Whether the field, or one below it, is in the set.
pub(super) fn reaches(set: &Set, path: &Path) -> bool {
    set.range::<Path, _>(path..).next().is_some_and(|found| found.starts_with(path))
}

/// A set as `FieldsV1`: a tree, in which `.` marks a member that has members below it.
pub(super) fn encode(set: &Set) -> Value {
    let mut tree = json!({});
    // In reverse order, a field's children come before it.
    for path in set.iter().rev() {
        let node = path.iter().fold(&mut tree, |node, step| &mut node[step]);
        *(if node.is_null() { node } else { &mut node["."] }) = json!({});
    }
    tree.sort_all_objects();
    tree
}

/// The set that `FieldsV1` names.
pub(super) fn decode(tree: &Value) -> Set {
    let mut set = Set::new();
    let mut todo = vec![(Path::new(), tree)];
    while let Some((path, node)) = todo.pop() {
        let Some(below) = node.as_object() else { continue };
        let steps = below.iter().filter(|(step, _)| *step != ".");
        todo.extend(steps.map(|(step, node)| (path.iter().chain([step]).cloned().collect(), node)));
        if !path.is_empty() && (below.is_empty() || below.contains_key(".")) {
            set.insert(path);
        }
    }
    set
}

/// Formats a path for messages: `.spec.hosts[="a"]`, `.status.conditions[type="Ready"].reason`.
pub(super) fn show(path: &Path) -> String {
    let step = |step: &String| match step.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("k", keys)) => {
            let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
            format!("[{}]", keys.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(","))
        }
        _ => format!("[={}]", step.trim_start_matches("v:")),
    };
    path.iter().map(step).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_round_trips_through_fields_v1(set in prop::collection::btree_set(prop::collection::vec("f:[ab.]", 1..4), 0..12)) {
            prop_assert_eq!(decode(&encode(&set)), set);
        }
    }
}
