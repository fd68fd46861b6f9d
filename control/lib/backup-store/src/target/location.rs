//! The syntax of target URLs, backup URLs and keys. Nothing in this module performs I/O.
//!
//! The accepted URLs are Longhorn's. Errors do not quote the URL, because an invalid one may contain credentials.

use std::path::PathBuf;

use object_store::path::Path;
use url::{Url, form_urlencoded};

use super::TargetError;

const FORMS: &str =
    "s3://BUCKET@REGION/PREFIX, azblob://CONTAINER@core.windows.net/PREFIX, nfs://HOST:/EXPORT or vfs:///DIRECTORY";

/// A parsed target URL.
#[derive(Debug, PartialEq)]
pub(super) enum Location {
    S3(Bucket),
    Azure(Bucket),
    Nfs(Export),
    Directory(PathBuf),
}

/// An S3 bucket or an Azure container.
#[derive(Debug, PartialEq)]
pub(super) struct Bucket {
    pub name: String,
    /// The part after `@`: the region for S3, and the endpoint suffix for Azure.
    pub realm: Option<String>,
    pub prefix: Path,
}

/// A directory on an NFS server.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Export {
    /// A name, an IPv4 address, or an IPv6 address in brackets.
    pub host: String,
    pub port: u16,
    /// The absolute path, percent-encoded.
    pub path: String,
    /// Whether the client tries to connect from a port below 1024.
    pub reserved_port: bool,
}

/// Parses a target URL.
pub(super) fn parse(url: &str) -> Result<Location, TargetError> {
    parse_location(url).map_err(|why| TargetError::Invalid(format!("invalid backup target URL: {why}")))
}

fn parse_location(text: &str) -> Result<Location, String> {
    let unsupported = || format!("use {FORMS}");
    let (scheme, rest) = text.split_once("://").ok_or_else(unsupported)?;
    match scheme {
        "s3" | "azblob" | "nfs" | "vfs" => {}
        "cifs" => {
            return Err("CIFS is not supported; mount the share on every node, and use vfs:///DIRECTORY".into());
        }
        _ => return Err(unsupported()),
    }
    // The URL parser silently removes these, which would select a different directory.
    if text.contains(|c: char| c.is_control() || c == '#') || text.trim() != text {
        return Err("remove the control characters, the surrounding spaces and \"#\"".into());
    }
    let before_query = rest.split('?').next().unwrap_or_default().to_ascii_lowercase().replace("%2e", ".");
    if before_query.split('/').any(|segment| segment == "..") {
        return Err("the path must not contain \"..\"".into());
    }
    let url = Url::parse(text).map_err(|error| format!("{error}; use {FORMS}"))?;
    if url.password().is_some() {
        return Err("the URL must not contain credentials; put them in the credential Secret or the environment".into());
    }
    for (name, _) in url.query_pairs() {
        match &*name {
            "nfsOptions" if scheme == "nfs" => {}
            "backup" | "volume" => return Err("the URL names a volume or a backup; remove those parameters".into()),
            _ => return Err(format!("the parameter {name:?} is unknown; only nfs:// has a parameter, nfsOptions")),
        }
    }
    let segments: Vec<_> = url.path().split('/').filter(|segment| !segment.is_empty()).collect();
    let encoded = format!("/{}", segments.join("/"));
    let path = Path::from_url_path(&encoded).map_err(|error| error.to_string())?;
    let host = url.host_str().unwrap_or_default();
    match scheme {
        "vfs" if !host.is_empty() || segments.is_empty() => {
            Err("the directory must be an absolute path below the root, as in vfs:///mnt/backups".into())
        }
        "vfs" => Ok(Location::Directory(format!("/{path}").into())),
        "nfs" if host.is_empty() || !url.username().is_empty() || url.path().is_empty() => {
            Err("use nfs://HOST:/EXPORT".into())
        }
        "nfs" => parse_export(&url, host, encoded).map(Location::Nfs),
        _ => {
            let (name, realm) = if url.username().is_empty() { (host, None) } else { (url.username(), Some(host)) };
            if url.port().is_some() {
                return Err("the URL must not contain a port; set AWS_ENDPOINTS or AZBLOB_ENDPOINT instead".into());
            }
            if let Some(bad) = [name].into_iter().chain(realm).find(|part| !is_name(part)) {
                return Err(format!("{bad:?} must consist of letters, digits, \".\", \"-\" and \"_\"; use {FORMS}"));
            }
            let bucket = Bucket { name: name.into(), realm: realm.map(Into::into), prefix: path };
            Ok(if scheme == "s3" { Location::S3(bucket) } else { Location::Azure(bucket) })
        }
    }
}

/// Whether `text` is safe to use as a bucket, region or account in a URL.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

fn parse_export(url: &Url, host: &str, path: String) -> Result<Export, String> {
    let port = url.port().unwrap_or(2049);
    let mut export = Export { host: host.into(), port, path, reserved_port: true };
    for (_, options) in url.query_pairs() {
        for option in options.split(',') {
            let refuse = |allowed: &str| format!("the NFS option {option:?} is not supported; use {allowed}");
            match option.split_once('=').unwrap_or((option, "")) {
                ("port", "0") | ("nfsvers" | "vers", "4") | ("sec", "sys") | ("xprtsec", "none") => {}
                ("port", port) => export.port = port.parse().map_err(|_| refuse("a port from 1 to 65535"))?,
                // Version 4.2 only adds operations that Addax does not use, so the client always speaks 4.1.
                ("nfsvers" | "vers", "4.1" | "4.2") | ("minorversion", "1" | "2") => {}
                ("nfsvers" | "vers" | "minorversion", _) => {
                    return Err(refuse("nfsvers=4.1 or 4.2, or mount the export and use vfs:///DIRECTORY"));
                }
                // Ignoring these would silently send data without the requested protection.
                ("sec" | "xprtsec", _) => return Err(refuse("sec=sys, or mount the export and use vfs:///DIRECTORY")),
                ("noresvport", _) => export.reserved_port = false,
                // The other options tune the caches and timeouts of the kernel's client.
                _ => {}
            }
        }
    }
    Ok(export)
}

/// Checks that a key stays inside the target. The empty key names the root, and is valid only for a directory.
pub(super) fn check_key(key: &str, is_directory: bool) -> Result<(), TargetError> {
    let is_bad = |segment: &str| matches!(segment, "" | "." | "..") || segment.contains('\0');
    if (is_directory && key.is_empty()) || !key.split('/').any(is_bad) {
        return Ok(());
    }
    Err(TargetError::Invalid(format!("invalid key {key:?}: a path segment must not be empty, \".\" or \"..\"")))
}

/// The key of the entry `name` in `directory`.
pub(super) fn child(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}

/// The directories that contain `key`, innermost first, without the root.
pub(super) fn parents(key: &str) -> impl DoubleEndedIterator<Item = &str> {
    key.rmatch_indices('/').map(|(end, _)| &key[..end])
}

/// The directories that the deletion of `key` removes if they are empty, innermost first. Top-level directories stay.
pub(super) fn prunable(key: &str) -> impl Iterator<Item = &str> {
    parents(key).filter(|directory| directory.contains('/'))
}

/// The parts of a Longhorn backup URL, `TARGET?backup=BACKUP&volume=VOLUME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupUrl {
    /// The URL of the target, with its other parameters unchanged.
    pub target: String,
    /// The name of the volume in the store.
    pub volume: String,
    /// The name of the backup.
    pub backup: String,
}

/// Splits a backup URL into the target's URL, the volume and the backup.
///
/// # Errors
/// [`TargetError::Invalid`] if the target's URL is malformed, or if `backup` or `volume` is missing or repeated.
pub fn split_backup_url(url: &str) -> Result<BackupUrl, TargetError> {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let mut volumes = Vec::new();
    let mut backups = Vec::new();
    let mut others = Vec::new();
    for parameter in query.split('&') {
        match form_urlencoded::parse(parameter.as_bytes()).next() {
            Some((name, value)) if name == "volume" => volumes.push(value),
            Some((name, value)) if name == "backup" => backups.push(value),
            Some(_) => others.push(parameter),
            None => {}
        }
    }
    match (&volumes[..], &backups[..]) {
        ([volume], [backup]) if !volume.is_empty() && !backup.is_empty() => {
            let target = if others.is_empty() { base.to_owned() } else { format!("{base}?{}", others.join("&")) };
            parse(&target)?;
            Ok(BackupUrl { target, volume: volume.to_string(), backup: backup.to_string() })
        }
        _ => Err(TargetError::Invalid(
            "invalid backup URL: it must name one backup and one volume, as in TARGET?backup=BACKUP&volume=VOLUME"
                .into(),
        )),
    }
}

/// Returns the URL of a backup. This is the inverse of [`split_backup_url`].
pub fn join_backup_url(target: &str, volume: &str, backup: &str) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("backup", backup).append_pair("volume", volume);
    format!("{target}{}{}", if target.contains('?') { '&' } else { '?' }, query.finish())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bucket(name: &str, realm: Option<&str>, prefix: &str) -> Bucket {
        Bucket { name: name.into(), realm: realm.map(Into::into), prefix: prefix.into() }
    }

    fn export(url: &str) -> Export {
        match parse(url) {
            Ok(Location::Nfs(export)) => export,
            other => panic!("{url}: {other:?}"),
        }
    }

    #[test]
    fn longhorn_urls_are_accepted() {
        for (url, expected) in [
            ("s3://data@us-east-1/", Location::S3(bucket("data", Some("us-east-1"), ""))),
            ("s3://data@us-east-1//a//b%20c/", Location::S3(bucket("data", Some("us-east-1"), "a/b c"))),
            ("s3://my.data/a", Location::S3(bucket("my.data", None, "a"))),
            ("azblob://data@core.windows.net/a", Location::Azure(bucket("data", Some("core.windows.net"), "a"))),
            ("vfs:///mnt/my backups/", Location::Directory("/mnt/my backups".into())),
        ] {
            assert_eq!(parse(url).ok(), Some(expected), "{url}");
        }
    }

    #[test]
    fn nfs_urls_select_the_server_and_the_version() {
        let plain = export("nfs://server:/opt/backups");
        assert_eq!((&*plain.host, plain.port, &*plain.path), ("server", 2049, "/opt/backups"));
        assert_eq!(export("nfs://server/opt/backups/?nfsOptions=soft,timeo=330,retrans=3"), plain);
        let tuned = export("nfs://[fd00::1]:/?nfsOptions=nfsvers%3D4.2%2Cport%3D99&nfsOptions=noresvport");
        assert_eq!((&*tuned.host, tuned.port, &*tuned.path), ("[fd00::1]", 99, "/"));
        assert!(!tuned.reserved_port);
    }

    #[test]
    fn a_refusal_explains_the_problem_and_hides_passwords() {
        for (url, expected) in [
            ("/mnt/backups", "vfs:///DIRECTORY"),
            ("cifs://user:hunter2@server/share", "mount the share"),
            ("s3://key:hunter2@data/", "must not contain credentials"),
            ("s3://key:hunter2/x@data/", "invalid port"),
            ("azblob://data@core.windows.net/?sig=hunter2", "\"sig\" is unknown"),
            ("s3://minio:9000/data", "AWS_ENDPOINTS"),
            ("s3:///data", "must consist of"),
            ("s3://data@region/\n", "control characters"),
            ("s3://data@region/?volume=a", "names a volume"),
            ("vfs://mnt/backups", "absolute path"),
            ("vfs:///mnt/../etc", "must not contain \"..\""),
            ("vfs:///mnt/%2E%2e/etc", "must not contain \"..\""),
            ("vfs:///mnt/a%2F..%2Fetc", "\"..\""),
            ("nfs://server", "nfs://HOST:/EXPORT"),
            ("nfs://server:/a?nfsOptions=vers=3", "nfsvers=4"),
            ("nfs://server:/a?nfsOptions=nfsvers=4.0", "mount the export"),
            ("nfs://server:/a?nfsOptions=sec=krb5p", "sec=sys"),
            ("nfs://server:/a?nfsOptions=port=x", "65535"),
        ] {
            let error = parse(url).expect_err(url).to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }

    #[test]
    fn a_backup_url_names_one_backup_and_one_volume() {
        for query in ["", "?volume=a", "?backup=&volume=a", "?backup=a&backup=b&volume=a"] {
            assert!(split_backup_url(&format!("vfs:///a{query}")).is_err(), "{query}");
        }
        let parts = split_backup_url("nfs://h:/a?backup=b1&nfsOptions=soft%2Cport%3D1&volume=v1").expect("valid");
        assert_eq!((&*parts.target, &*parts.volume), ("nfs://h:/a?nfsOptions=soft%2Cport%3D1", "v1"));
    }

    proptest! {
        #[test]
        fn splitting_reverses_joining(
            target in "s3://b@r/p|nfs://h:/e\\?nfsOptions=soft,port=1", volume in ".+", backup in ".+",
        ) {
            let url = join_backup_url(&target, &volume, &backup);
            prop_assert_eq!(split_backup_url(&url).ok(), Some(BackupUrl { target, volume, backup }));
        }
    }
}
