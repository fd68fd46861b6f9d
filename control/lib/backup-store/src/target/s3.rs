//! The S3 requests for versions and object lock, which `object_store` lacks.
//!
//! They use that library's signer and credentials, and the target's HTTP client. Requests for the data of an object
//! remain with the library, so that the options for server-side encryption apply to them.

use std::cmp::Reverse;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpRequest};
use object_store::{ClientOptions, ObjectStoreExt};
use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderValue};
use serde::Deserialize;

use super::bucket::{BucketTarget, client_error, element};
use super::location::check_key;
use super::{LockMode, Object, ObjectLock, Scope, TargetError, Version, Versions, check_count, no_versions};

/// What the requests need in addition to the library's client.
pub(super) struct S3 {
    /// The settings of that client.
    pub builder: AmazonS3Builder,
    pub credentials: AwsCredentialProvider,
    pub client: HttpClient,
    /// The URL of the bucket, without a final slash.
    pub url: String,
    pub region: String,
}

/// One page of a listing. The order of the entries matters, because it orders the versions that have the same time.
#[derive(Deserialize)]
struct Page {
    #[serde(rename = "$value", default)]
    entries: Vec<Entry>,
}

#[derive(Deserialize)]
enum Entry {
    Version(Listed),
    DeleteMarker(Listed),
    CommonPrefixes(Directory),
    IsTruncated(bool),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    key: String,
    version_id: String,
    last_modified: String,
    #[serde(default)]
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Directory {
    prefix: String,
}

/// Percent-encodes everything except the characters that S3's signature leaves alone.
fn encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Decodes a key of a listing with `encoding-type=url`. Without that option, some keys would make the XML invalid.
fn decode(text: &str) -> String {
    let escaped = text.replace('&', "%26").replace('=', "%3D");
    url::form_urlencoded::parse(escaped.as_bytes()).map(|(key, _)| key).collect()
}

fn mode_name(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "GOVERNANCE",
        LockMode::Compliance => "COMPLIANCE",
    }
}

impl BucketTarget {
    pub(super) fn s3(&self) -> Result<&S3, TargetError> {
        self.s3.as_ref().ok_or_else(no_versions)
    }

    fn unavailable(&self, verb: &str, key: &str, cause: impl std::fmt::Display) -> TargetError {
        TargetError::Unavailable(self.describe(verb, key, &cause.to_string()))
    }

    /// Sends a request for the bucket, or for the object `key` if `is_object` is set. Returns the status and the body.
    async fn send(
        &self,
        (verb, key, is_object): (&str, &str, bool),
        query: &[(&str, &str)],
        document: Option<String>,
    ) -> Result<(u16, String), TargetError> {
        let s3 = self.s3()?;
        let path = if is_object { self.path(key, false)?.to_string() } else { String::new() };
        let path = Vec::from_iter(path.split('/').map(encode)).join("/");
        let query = Vec::from_iter(query.iter().map(|(name, value)| format!("{name}={}", encode(value)))).join("&");
        let digest = document.as_ref().map(|document| BASE64_STANDARD.encode(Md5::digest(document.as_bytes())));
        let mut request = HttpRequest::new(document.unwrap_or_default().into());
        let uri = format!("{}/{path}?{query}", s3.url);
        *request.uri_mut() = uri.try_into().map_err(|error| self.unavailable(verb, key, error))?;
        if let Some(digest) = digest {
            *request.method_mut() = Method::PUT;
            let digest = HeaderValue::try_from(digest).map_err(|error| self.unavailable(verb, key, error))?;
            request.headers_mut().insert("content-md5", digest);
        }
        let credential = s3.credentials.get_credential().await.map_err(|error| self.failed(verb, key, &error))?;
        let signer = AwsAuthorizer::new(&credential, "s3", &s3.region);
        signer.try_authorize(&mut request, None).map_err(|error| self.failed(verb, key, &error))?;
        let response =
            s3.client.execute(request).await.map_err(|error| self.failed(verb, key, &client_error(error)))?;
        let status = response.status().as_u16();
        let body = response.into_body().bytes().await.map_err(|error| self.unavailable(verb, key, error))?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Converts a response that is not a success.
    fn rejected(&self, verb: &str, key: &str, status: u16, body: &str) -> TargetError {
        match (status, element(body, "Code")) {
            (_, Some("NoSuchKey" | "NoSuchVersion")) => {
                TargetError::NotFound(self.describe(verb, key, "the version does not exist"))
            }
            // MinIO refuses a change of a lock in this way, and AWS with status 403.
            (400, Some("InvalidRequest")) => TargetError::Denied(self.refused(verb, key, status, body).to_string()),
            _ => self.refused(verb, key, status, body),
        }
    }

    pub(super) async fn require_object_lock(&self) -> Result<(), TargetError> {
        let verb = "read the object lock settings for";
        let (status, body) = self.send((verb, "", false), &[("object-lock", "")], None).await?;
        match (status, element(&body, "Code")) {
            (200, _) if element(&body, "ObjectLockEnabled") == Some("Enabled") => Ok(()),
            (200 | 501, _) | (_, Some("ObjectLockConfigurationNotFoundError")) => Err(TargetError::Invalid(format!(
                "bucket {} does not have object lock; use a bucket that was created with object lock, or remove the \
                 objectLock setting of the backup target",
                self.bucket.name
            ))),
            _ => Err(self.refused(verb, "", status, &body)),
        }
    }

    pub(super) async fn list_versions(
        &self,
        key: &str,
        scope: Scope,
        until: Timestamp,
    ) -> Result<Versions, TargetError> {
        let verb = "list the versions of";
        let path = self.path(key, scope != Scope::Object)?;
        let prefix = if scope == Scope::Object || path.is_root() { path.to_string() } else { format!("{path}/") };
        let root = if self.bucket.prefix.is_root() { String::new() } else { format!("{}/", self.bucket.prefix) };
        // Anyone who can write can create keys that no request of a target could name.
        let own = |path: &str| path.strip_prefix(&root).filter(|key| check_key(key, false).is_ok()).map(str::to_owned);
        let mut found = Versions::default();
        let mut markers = [String::new(), String::new()];
        loop {
            let mut query = vec![("versions", ""), ("encoding-type", "url"), ("prefix", prefix.as_str())];
            query.extend((scope == Scope::Children).then_some(("delimiter", "/")));
            let position = [("key-marker", markers[0].as_str()), ("version-id-marker", markers[1].as_str())];
            query.extend(position.into_iter().filter(|(_, value)| !value.is_empty()));
            let (status, body) = self.send((verb, key, false), &query, None).await?;
            if status != 200 {
                return Err(self.refused(verb, key, status, &body));
            }
            if !body.contains("<ListVersionsResult") {
                return Err(self.unavailable(verb, key, "the response is not a listing of versions"));
            }
            let page: Page = quick_xml::de::from_str(&body).map_err(|error| self.unavailable(verb, key, error))?;
            let previous = std::mem::take(&mut markers);
            let mut is_truncated = false;
            let mut is_past_object = false;
            for entry in page.entries {
                let is_marker = matches!(entry, Entry::DeleteMarker(_));
                match entry {
                    Entry::Version(listed) | Entry::DeleteMarker(listed) => {
                        let path = decode(&listed.key);
                        let modified = listed.last_modified.parse::<Timestamp>();
                        let modified = modified.map_err(|error| self.unavailable(verb, key, error))?;
                        if scope == Scope::Object && path != prefix {
                            is_past_object = true;
                        } else if let Some(key) = own(&path).filter(|_| modified <= until) {
                            let object = Object { key, size: listed.size, modified };
                            found.versions.push(Version { object, id: listed.version_id, is_marker });
                        }
                    }
                    Entry::CommonPrefixes(directory) => {
                        found.directories.extend(decode(&directory.prefix).strip_suffix('/').and_then(own));
                    }
                    Entry::IsTruncated(value) => is_truncated = value,
                    Entry::NextKeyMarker(marker) => markers[0] = decode(&marker),
                    Entry::NextVersionIdMarker(marker) => markers[1] = marker,
                    Entry::Other => {}
                }
            }
            check_count(key, found.versions.len() + found.directories.len(), scope == Scope::Descendants)?;
            if !is_truncated || is_past_object {
                break;
            }
            if markers[0].is_empty() || markers == previous {
                return Err(self.unavailable(
                    verb,
                    key,
                    "the listing is incomplete, and does not say where it continues",
                ));
            }
        }
        // Some servers list the markers apart from the versions. The sort is stable.
        found.versions.sort_by(|a, b| {
            (&a.object.key, Reverse(a.object.modified)).cmp(&(&b.object.key, Reverse(b.object.modified)))
        });
        found.directories.sort_unstable();
        found.directories.dedup();
        Ok(found)
    }

    pub(super) async fn write_locked(&self, key: &str, data: Bytes, lock: ObjectLock) -> Result<(), TargetError> {
        let s3 = self.s3()?;
        let until = HeaderValue::try_from(format!("{:.0}", lock.until));
        let until = until.map_err(|error| self.unavailable("write", key, error))?;
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-object-lock-mode", HeaderValue::from_static(mode_name(lock.mode)));
        headers.insert("x-amz-object-lock-retain-until-date", until);
        // The library signs additional headers only if they belong to a client. This one shares the connections.
        let options = ClientOptions::new().with_default_headers(headers);
        let store = s3.builder.clone().with_credentials(s3.credentials.clone()).with_client_options(options).build();
        let store = store.map_err(|error| self.failed("write", key, &error))?;
        let written = store.put(&self.path(key, false)?, data.into()).await;
        written.map(drop).map_err(|error| self.failed("write", key, &error))
    }

    pub(super) async fn get_retention(&self, key: &str, version: &str) -> Result<Option<ObjectLock>, TargetError> {
        let verb = "read the lock of";
        let (status, body) = self.send((verb, key, true), &[("retention", ""), ("versionId", version)], None).await?;
        if element(&body, "Code") == Some("NoSuchObjectLockConfiguration") {
            return Ok(None);
        }
        if status != 200 {
            return Err(self.rejected(verb, key, status, &body));
        }
        let mut modes = [LockMode::Governance, LockMode::Compliance].into_iter();
        let mode = modes.find(|mode| element(&body, "Mode") == Some(mode_name(*mode)));
        let until = element(&body, "RetainUntilDate").and_then(|text| text.parse().ok());
        Ok(mode.zip(until).map(|(mode, until)| ObjectLock { mode, until }))
    }

    pub(super) async fn put_retention(&self, key: &str, version: &str, lock: ObjectLock) -> Result<(), TargetError> {
        let document = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{}</Mode>\
             <RetainUntilDate>{:.0}</RetainUntilDate></Retention>",
            mode_name(lock.mode),
            lock.until
        );
        match self.send(("lock", key, true), &[("retention", ""), ("versionId", version)], Some(document)).await? {
            (200 | 204, _) => Ok(()),
            (status, body) => Err(self.rejected("lock", key, status, &body)),
        }
    }
}
