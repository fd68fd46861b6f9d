//! The names of snapshots and backups, which users choose within a volume although object names are cluster-wide.
//!
//! An object has the name that the user gave it if that object name is free. Otherwise it has the [`qualified_name`],
//! and its spec records the given name. Objects refer to each other only by object name and identity ("identity, not
//! names", rule 29); given names are resolved when a user enters them.
//!
//! *Invariants.* `VOLUME/NAME`, with the name that [`Names::shown`] returns, selects exactly that object. A name without a
//! volume never selects an object if it also matches in another volume.
//!
//! *Races.* Two creators of one name in one volume choose the same object name, so the API server rejects the second.
//! A volume can still get two objects with one given name: from two backup targets, by adoption, or if the plain name
//! becomes free between two creators. Both are then shown under their object names.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::name::{MAX_LABEL, validate_label};
use crate::{Backup, Snapshot};

/// A kind whose names are scoped to a volume.
pub trait Scoped {
    /// The kind as it is written in messages and commands.
    const NOUN: &'static str;
    /// Returns `metadata.name`.
    fn object_name(&self) -> &str;
    /// Returns the name of the volume.
    fn volume_name(&self) -> &str;
    /// Returns the name that the user gave the object.
    fn given_name(&self) -> &str;
}

impl Scoped for Snapshot {
    const NOUN: &'static str = "snapshot";

    fn object_name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    fn volume_name(&self) -> &str {
        &self.spec.volume
    }

    fn given_name(&self) -> &str {
        label_or(&self.spec.name, self.object_name())
    }
}

impl Scoped for Backup {
    const NOUN: &'static str = "backup";

    fn object_name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    fn volume_name(&self) -> &str {
        &self.spec.volume
    }

    fn given_name(&self) -> &str {
        // A store can contain any text as a name.
        label_or(self.name_in_store(), self.object_name())
    }
}

fn label_or<'a>(name: &'a str, otherwise: &'a str) -> &'a str {
    if validate_label("", name, MAX_LABEL).is_ok() { name } else { otherwise }
}

/// Returns the object name for a valid `name` whose plain form belongs to another volume. The web UI computes the same.
pub fn qualified_name(volume: &str, name: &str) -> String {
    // 64-bit FNV-1a.
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let suffix = format!("-{:016x}", format!("{volume}/{name}").bytes().fold(0xcbf2_9ce4_8422_2325, step));
    name.chars().take(MAX_LABEL - suffix.len()).chain(suffix.chars()).collect()
}

/// Returns `spec.name` for an object, which is empty if the object has its given name.
pub fn spec_name(object_name: &str, given: &str) -> String {
    if object_name == given { String::new() } else { given.to_owned() }
}

/// Reason why a name selects no object, or cannot be given to a new one. `noun` is [`Scoped::NOUN`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs)]
pub enum ScopeError {
    /// No volume has an object of this name.
    #[error("{noun} {name:?} does not exist; `addax {noun} ls` lists the {noun}s")]
    Missing { noun: &'static str, name: String },
    /// Only other volumes have an object of this name.
    #[error("volume {volume} has no {noun} {name:?}; that name belongs to volume {owner}")]
    OtherVolume { noun: &'static str, name: String, volume: String, owner: String },
    /// Several objects match. Each candidate is a `VOLUME/NAME` that selects one of them.
    #[error("{noun} name {name:?} is ambiguous; use one of {}", .candidates.join(", "))]
    Ambiguous { noun: &'static str, name: String, candidates: Vec<String> },
    /// The volume already has an object of this name.
    #[error("{noun} {name:?} of volume {volume} already exists; choose another name")]
    Exists { noun: &'static str, name: String, volume: String },
}

/// The names of all objects of a kind, or of all those of one volume.
#[derive(Debug)]
pub struct Names<'a, K> {
    /// The objects by object name.
    objects: BTreeMap<&'a str, &'a K>,
    /// The number of objects that have a name as their given name or object name, by volume and name.
    claims: BTreeMap<(&'a str, &'a str), usize>,
}

impl<'a, K: Scoped> Names<'a, K> {
    /// Indexes the objects.
    pub fn new(objects: impl IntoIterator<Item = &'a K>) -> Self {
        let objects: BTreeMap<&str, &K> = objects.into_iter().map(|object| (object.object_name(), object)).collect();
        let mut claims = BTreeMap::new();
        for (&name, &object) in &objects {
            let given = Some(object.given_name()).filter(|given| *given != name);
            for claimed in given.into_iter().chain([name]) {
                *claims.entry((object.volume_name(), claimed)).or_default() += 1;
            }
        }
        Self { objects, claims }
    }

    /// Returns the name under which users see an object, which is unique in its volume. An unknown object keeps its name.
    pub fn shown<'s>(&'s self, object_name: &'s str) -> &'s str {
        let is_unique = |object: &&K| self.claims.get(&(object.volume_name(), object.given_name())) == Some(&1);
        self.objects.get(object_name).copied().filter(is_unique).map_or(object_name, K::given_name)
    }

    /// Returns the `VOLUME/NAME` that selects an object.
    pub fn full_name(&self, object: &K) -> String {
        format!("{}/{}", object.volume_name(), self.shown(object.object_name()))
    }

    /// Returns the object that `text` selects: `NAME` or `VOLUME/NAME`, where `NAME` is a given name or an object name.
    /// `within` is the volume, if the command names one.
    ///
    /// # Errors
    /// Fails unless exactly one object matches.
    pub fn resolve(&self, text: &str, within: Option<&str>) -> Result<&'a K, ScopeError> {
        let noun = K::NOUN;
        let (prefix, name) = text.rsplit_once('/').map_or((None, text), |(volume, name)| (Some(volume), name));
        let is_in = |object: &K, volume: Option<&str>| volume.is_none_or(|volume| volume == object.volume_name());
        let exact = self.objects.get(name).copied();
        // In the volume of the object that has this object name, the others are shown under their own object names.
        let is_namesake = |object: &&K| {
            object.given_name() == name && exact.is_none_or(|own| own.volume_name() != object.volume_name())
        };
        let named = exact.into_iter().chain(self.objects.values().copied().filter(is_namesake));
        let (matches, others): (Vec<&K>, Vec<&K>) =
            named.filter(|object| is_in(object, prefix)).partition(|object| is_in(object, within));
        let name = text.to_owned();
        match (matches.as_slice(), others.first().zip(within)) {
            ([only], _) => Ok(*only),
            ([], None) => Err(ScopeError::Missing { noun, name }),
            ([], Some((other, volume))) => {
                let owner = other.volume_name().to_owned();
                Err(ScopeError::OtherVolume { noun, name, volume: volume.to_owned(), owner })
            }
            (several, _) => {
                let mut candidates: Vec<String> = several.iter().map(|object| self.full_name(object)).collect();
                candidates.sort();
                Err(ScopeError::Ambiguous { noun, name, candidates })
            }
        }
    }

    /// Returns the object name for a new object. If the API server rejects it as taken, list the objects and ask again.
    ///
    /// # Errors
    /// Fails if the volume already has an object of this name.
    pub fn choose(&self, volume: &str, name: &str) -> Result<String, ScopeError> {
        if self.claims.contains_key(&(volume, name)) {
            return Err(ScopeError::Exists { noun: K::NOUN, name: name.to_owned(), volume: volume.to_owned() });
        }
        Ok(if self.objects.contains_key(name) { qualified_name(volume, name) } else { name.to_owned() })
    }
}

#[cfg(test)]
mod tests;
