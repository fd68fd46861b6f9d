//! Choosing among the versions of a file in a store that is read as of a time (ADR 72).
//!
//! Some servers let a writer choose the time of a version, so the order of versions proves nothing. Every version up to
//! the time is therefore a *candidate*.
//!
//! *Invariants.*
//! - A damaged or unfinished candidate never hides a complete one.
//! - A name yields a file only if all complete candidates agree, and the target has answered for every candidate.
//! - Each complete candidate can be read under an *alias*, which is the name, a hyphen and a digest of its [`Claim`].

use std::collections::BTreeMap;

use crate::block::Checksum;
use crate::store::{Fetched, deadline};
use crate::target::{Scope, Version};
use crate::{Error, Result, Store};

/// The number of hexadecimal digits in the digest of an alias.
const ALIAS_DIGITS: usize = 32;

/// What a complete file says about the data that it restores.
pub(crate) struct Claim {
    /// The ID of a backup, or the checksum of a backing image or a system backup.
    pub id: String,
    /// Whatever else affects the data.
    pub details: String,
}

impl Claim {
    fn alias(&self, name: &str) -> String {
        let digest = Checksum::of([self.id.as_str(), &self.details].join("\0").as_bytes()).to_string();
        format!("{name}-{}", &digest[..ALIAS_DIGITS])
    }
}

/// A kind of file that does not change once it is complete.
pub(crate) struct Format<T> {
    /// The limit in bytes on the file.
    pub limit: u64,
    pub parse: fn(&[u8]) -> Result<T, String>,
    /// Returns the claim of the file with the given name, unless the file is unfinished.
    pub claim: fn(&T, &str) -> Option<Claim>,
}

/// The candidates that a reader accepts.
#[derive(Clone, Copy)]
enum Wanted<'a> {
    Any,
    Id(&'a str),
    Alias(&'a str),
}

/// Returns the name for which `alias` stands, if it has the form of an alias.
fn stem(alias: &str) -> Option<&str> {
    let (name, digest) = alias.rsplit_once('-')?;
    let is_digest = digest.len() == ALIAS_DIGITS && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_digest && crate::layout::is_name(name)).then_some(name)
}

impl Store {
    /// Returns the candidates from the newest to the oldest.
    async fn candidates(&self, key: &str) -> Result<Vec<Version>> {
        let until = self.as_of.unwrap_or(jiff::Timestamp::MAX);
        let list = || deadline(self.options.request_timeout, key, self.target.versions(key, Scope::Object, until));
        Ok(self.retry(list).await?.versions.into_iter().filter(|version| !version.is_marker).collect())
    }

    /// Reads the newest intact candidate of a file that changes over time.
    pub(crate) async fn fetch_newest<T: Send + 'static>(
        &self,
        key: &str,
        limit: u64,
        parse: fn(&[u8]) -> Result<T, String>,
    ) -> Result<Fetched<T>> {
        let mut outcome = Ok(Fetched::Missing);
        for version in self.candidates(key).await? {
            match self.showing(&version).fetch_parsed(key, limit, parse).await {
                Ok(Fetched::Intact(file)) => return Ok(Fetched::Intact(file)),
                other => outcome = outcome.and(other),
            }
        }
        outcome
    }

    /// Reads the file with a name or an alias, and also returns the name under which it is stored. `id` selects among
    /// candidates, and has no effect unless the store is read as of a time.
    pub(crate) async fn fetch_named<'a, T: Send + 'static>(
        &self,
        format: Format<T>,
        key_of: impl Fn(&str) -> String,
        name: &'a str,
        id: Option<&str>,
    ) -> Result<(Fetched<T>, &'a str)> {
        if self.as_of.is_none() {
            return Ok((self.fetch_parsed(&key_of(name), format.limit, format.parse).await?, name));
        }
        // The alias comes first, because an attacker can store a file under that name.
        if let Some(stem) = stem(name)
            && let found @ Fetched::Intact(_) =
                Box::pin(self.choose(&format, &key_of(stem), stem, Wanted::Alias(name))).await?
        {
            return Ok((found, stem));
        }
        Ok((Box::pin(self.choose(&format, &key_of(name), name, id.map_or(Wanted::Any, Wanted::Id))).await?, name))
    }

    async fn choose<T: Send + 'static>(
        &self,
        format: &Format<T>,
        key: &str,
        name: &str,
        wanted: Wanted<'_>,
    ) -> Result<Fetched<T>> {
        let mut best = Fetched::Missing;
        let mut choices = BTreeMap::new();
        let mut failure = None;
        for version in self.candidates(key).await? {
            let fetched = match self.showing(&version).fetch_parsed(key, format.limit, format.parse).await {
                Ok(fetched) => fetched,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            let claim = if let Fetched::Intact(file) = &fetched { (format.claim)(file, name) } else { None };
            match (claim, wanted) {
                (Some(claim), Wanted::Alias(alias)) if claim.alias(name) == alias => return Ok(fetched),
                (Some(claim), Wanted::Id(id)) if claim.id != id => {}
                (Some(claim), Wanted::Any | Wanted::Id(_)) => {
                    if choices.is_empty() {
                        best = fetched;
                    }
                    choices.insert(claim.alias(name), claim.id);
                }
                (None, Wanted::Any) if matches!(best, Fetched::Missing) => best = fetched,
                _ => {}
            }
        }
        // A version that is unreadable on purpose looks like a failure of the server, so it may be the authentic one.
        match failure {
            Some(error) if choices.is_empty() || !matches!(wanted, Wanted::Any) => Err(error),
            None if choices.len() <= 1 => Ok(best),
            _ => Err(Error::Ambiguous { name: name.to_owned(), choices }),
        }
    }
}
