//! Server-side apply: tracks field ownership (`metadata.managedFields`) and merges applied manifests.
//!
//! *Rules.* A manager that applies a manifest owns exactly its fields, and shares them with other managers that set the
//! same values. Changing another manager's field is a conflict unless forced. A field that its last owner omits is
//! removed. Any other write takes ownership of the fields that it changes and never conflicts.
//!
//! *Difference from kube-apiserver.* Ownership is recorded only from the first write with a `fieldManager` that is not
//! one of Addax's own. This halves the size of the many objects that no user edits. Fields that existed before that
//! write belong to `before-first-apply`.
//!
//! *Invariant.* A no-op write does not update any manager's timestamp, so it commits nothing.

mod fields;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::fields::{Field, Path, Set, Shape};
use crate::error::{ApiError, Cause, CauseReason};
use crate::registry::Kind;
use crate::rest::{Subresource, meta};

/// Maximum number of non-apply managers per object. Older ones are merged into [`ANCIENT`].
const UPDATERS_MAX: usize = 10;
const ANCIENT: &str = "ancient-changes";
/// Where `kubectl apply` without `--server-side` keeps its manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Maximum nesting depth of an object. `managedFields` repeats the structure a few levels deeper, and the store must
/// still be able to parse it.
pub(crate) const DEPTH_MAX: usize = 100;
/// Maximum total size in bytes of an object's field paths in memory.
const PATH_BYTES_MAX: usize = 64 << 20;

/// Rejects an object whose ownership would be too large to track. Even a small object can have many long paths.
///
/// # Errors
/// 400, with the limits.
pub(crate) fn check_bounds(object: &Value) -> Result<(), ApiError> {
    fn spend(value: &Value, depth: usize, path: usize, left: usize) -> Option<usize> {
        let left = left.checked_sub(path).filter(|_| depth <= DEPTH_MAX)?;
        let named = value.as_object().into_iter().flatten().map(|(name, value)| (name.len(), value));
        let mut below = named.chain(value.as_array().into_iter().flatten().map(|item| (0, item)));
        below.try_fold(left, |left, (name, value)| spend(value, depth + 1, path + name + size_of::<String>(), left))
    }
    spend(object, 0, 0, PATH_BYTES_MAX).map(drop).ok_or_else(|| {
        ApiError::bad_request(format!(
            "the object is too deep: {DEPTH_MAX} levels, and {PATH_BYTES_MAX} bytes of paths, are allowed"
        ))
    })
}

/// A field manager.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    /// The operation is Update rather than Apply.
    updates: bool,
    manager: String,
    of_status: bool,
}

impl Owner {
    fn updater(manager: &str) -> Self {
        Self { updates: true, manager: manager.to_owned(), of_status: false }
    }
}

#[derive(Clone, Debug, Default)]
struct Owned {
    fields: Set,
    time: String,
}

/// The owners of an object's fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners(BTreeMap<Owner, Owned>);

impl Owners {
    /// Reads the object's `managedFields`; `None` if it has none. Invalid entries own nothing.
    pub(crate) fn of(object: &Value) -> Option<Self> {
        let entries = object["metadata"]["managedFields"].as_array().filter(|entries| !entries.is_empty())?;
        let entry = |entry: &Value| {
            let manager = entry["manager"].as_str()?.to_owned();
            let owner =
                Owner { updates: entry["operation"] != "Apply", manager, of_status: entry["subresource"] == "status" };
            let time = entry["time"].as_str().filter(|time| time.parse::<jiff::Timestamp>().is_ok());
            Some((
                owner,
                Owned { fields: fields::decode(&entry["fieldsV1"]), time: time.unwrap_or_default().to_owned() },
            ))
        };
        Some(Self(entries.iter().filter_map(entry).collect()))
    }

    /// Writes them into the object.
    pub(crate) fn put(mut self, kind: &Kind, object: &mut Value) {
        self.0.retain(|_, owned| !owned.fields.is_empty());
        self.fold_oldest();
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_by_key(|(owner, owned)| (owner.updates, &owned.time));
        let entry = |(owner, owned): (&Owner, &Owned)| {
            let mut entry = json!({
                "manager": owner.manager, "operation": if owner.updates { "Update" } else { "Apply" },
                "apiVersion": kind.api_version(), "fieldsType": "FieldsV1", "fieldsV1": fields::encode(&owned.fields),
            });
            if !owned.time.is_empty() {
                entry["time"] = json!(owned.time);
            }
            if owner.of_status {
                entry["subresource"] = json!("status");
            }
            entry
        };
        let entries = (!all.is_empty()).then(|| all.into_iter().map(entry).collect());
        meta::set_or_remove(object, "managedFields", entries);
    }

    fn fold_oldest(&mut self) {
        let updaters = self.0.iter().filter(|(owner, _)| owner.updates && owner.manager != ANCIENT);
        let mut by_age: Vec<_> = updaters.map(|(owner, owned)| (owned.time.clone(), owner.clone())).collect();
        by_age.sort();
        by_age.truncate(by_age.len().saturating_sub(UPDATERS_MAX));
        for (_, owner) in by_age {
            let old = self.0.remove(&owner).unwrap_or_default();
            self.0.entry(Owner::updater(ANCIENT)).or_default().fields.extend(old.fields);
        }
    }

    /// Removes changed and deleted fields from all owners.
    fn release(&mut self, changed: &Set, left: &Fields<'_>) {
        for owned in self.0.values_mut() {
            owned.fields.retain(|path| left.contains_key(path) && !changed.contains(path));
        }
    }
}

type Fields<'a> = BTreeMap<Path, Field<'a>>;

/// One write, as far as owners are concerned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writer<'a> {
    pub(crate) kind: &'a Kind,
    pub(crate) part: Subresource,
    /// The field manager; empty if the request has none.
    pub(crate) manager: &'a str,
    pub(crate) now: &'a str,
}

impl Writer<'_> {
    fn shape(&self) -> Shape<'_> {
        Shape::root(&self.kind.schema.root)
    }

    fn owner(&self, updates: bool) -> Owner {
        let manager = if self.manager.is_empty() { "unknown" } else { self.manager };
        Owner { updates, manager: manager.to_owned(), of_status: self.part == Subresource::Status }
    }

    /// The fields that can be owned, which excludes identifying and server-set fields.
    fn fields<'v>(&self, object: &'v Value) -> Fields<'v> {
        const OWNED: [&str; 5] = ["f:labels", "f:annotations", "f:finalizers", "f:ownerReferences", "f:generateName"];
        let mut all = self.shape().fields(object);
        all.retain(|path, _| match path[0].as_str() {
            "f:apiVersion" | "f:kind" => false,
            "f:metadata" => path.get(1).is_some_and(|step| OWNED.contains(&step.as_str())),
            _ => true,
        });
        all
    }

    fn first_owners(&self, object: &Value) -> Owners {
        let owned = Owned { fields: self.fields(object).into_keys().collect(), time: self.now.to_owned() };
        Owners([(Owner::updater("before-first-apply"), owned)].into())
    }

    /// Returns the owners after a non-apply write. `old` is null for a new object; `told` is the `managedFields` of the
    /// submitted object.
    pub(crate) fn update(&self, old: &Value, new: &Value, told: Option<Owners>) -> Owners {
        let known = told.filter(|_| self.part == Subresource::Main).or_else(|| Owners::of(old));
        let is_unauthenticated = !self.manager.is_empty() && !self.manager.starts_with("addax");
        let Some(mut owners) = known.or_else(|| (is_unauthenticated && old != new).then(|| self.first_owners(old)))
        else {
            return Owners::default();
        };
        let after = self.fields(new);
        let changed = changed(&self.fields(old), &after);
        owners.release(&changed, &after);
        if !changed.is_empty() {
            let own = owners.0.entry(self.owner(true)).or_default();
            own.fields.extend(changed);
            self.now.clone_into(&mut own.time);
        }
        owners
    }

    /// The object and its owners with the manifest applied; `old` is null when there is none yet.
    ///
    /// # Errors
    /// 409 with the fields that others own, unless `force`.
    pub(crate) fn apply(&self, old: &Value, manifest: &Value, force: bool) -> Result<(Value, Owners), ApiError> {
        let mut owners = Owners::of(old).unwrap_or_else(|| self.first_owners(old));
        let last = owners.0.remove(&self.owner(false)).unwrap_or_default();
        let is_named = |field: &Field<'_>| field.leaf.is_some() || field.is_entry || field.is_empty;
        let wanted: Set =
            self.fields(manifest).into_iter().filter(|(_, field)| is_named(field)).map(|(path, _)| path).collect();

        let before = self.fields(old);
        let is_unwanted = |(path, field): &(&Path, &Field<'_>)| {
            let holds = |set: &Set| if field.is_entry { set.contains(*path) } else { fields::reaches(set, path) };
            holds(&last.fields) && !holds(&wanted) && !owners.0.values().any(|owned| holds(&owned.fields))
        };
        let unwanted: Set = before.iter().filter(is_unwanted).map(|(path, _)| path.clone()).collect();
        let mut new = old.clone();
        self.shape().remove(&mut new, &mut Path::new(), &unwanted);
        self.shape().merge(&mut new, manifest);

        let after = self.fields(&new);
        let changed = changed(&before, &after);
        if !force {
            self.refuse_conflicts(&owners, &(&changed - &self.applied_by_client(old, &before)))?;
        }
        owners.release(&changed, &after);
        let time = if changed.is_empty() && wanted == last.fields { last.time } else { self.now.to_owned() };
        owners.0.insert(self.owner(false), Owned { fields: wanted, time });
        Ok((new, owners))
    }

    /// The unchanged fields of an earlier client-side `kubectl apply`. They do not conflict when migrating to
    /// server-side apply.
    fn applied_by_client(&self, old: &Value, before: &Fields<'_>) -> Set {
        let text = old["metadata"]["annotations"][LAST_APPLIED].as_str().filter(|_| self.manager == "kubectl");
        let manifest: Value = text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let applied = self.fields(&manifest);
        &applied.keys().cloned().collect::<Set>() - &changed(before, &applied)
    }

    fn refuse_conflicts(&self, others: &Owners, changed: &Set) -> Result<(), ApiError> {
        let mut causes = Vec::new();
        for (owner, owned) in &others.0 {
            let how = if owner.updates { format!(" using {}", self.kind.api_version()) } else { String::new() };
            let message = format!("conflict with {:?}{how}", owner.manager);
            let cause = |path| Cause::new(fields::show(path), CauseReason::FieldManagerConflict, &message);
            causes.extend(owned.fields.intersection(changed).map(cause));
        }
        if causes.is_empty() { Ok(()) } else { Err(ApiError::apply_conflicts(causes)) }
    }
}

/// The fields that are new, or have another value.
fn changed(before: &Fields<'_>, after: &Fields<'_>) -> Set {
    let differs = |(path, field): &(&Path, &Field<'_>)| before.get(*path).is_none_or(|old| old.leaf != field.leaf);
    after.iter().filter(differs).map(|(path, _)| path.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_that_are_very_deep_or_have_many_long_paths_are_refused() {
        let deep = |levels| (0..levels).fold(json!(1), |inner, _| json!({ "a": inner }));
        assert!(check_bounds(&deep(DEPTH_MAX)).is_ok() && check_bounds(&deep(DEPTH_MAX + 1)).is_err());
        let many: Value = (0..10_000).map(|number| (number.to_string(), 1)).collect();
        assert!(check_bounds(&json!({ "short": many })).is_ok());
        assert!(check_bounds(&json!({ "long".repeat(10_000): many })).is_err());
    }
}
