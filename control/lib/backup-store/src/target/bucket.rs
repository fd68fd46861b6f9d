//! The `s3://` and `azblob://` targets.
//!
//! An object is written with one signed PUT, and deleted from S3 with one DELETE, because every S3-compatible server
//! supports those requests. A missing bucket is an error. Errors contain the server's status, code and message, but
//! neither the rest of its response nor any secret.

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use jiff::Timestamp;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpError};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{CredentialProvider, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig, RetryError};
use url::Url;

use super::http::Client;
use super::location::{Bucket, check_key, child, is_name};
use super::s3::S3;
use super::{
    Credentials, Listing, Object, ObjectLock, Scope, Target, TargetError, Versions, check_count, credential, too_large,
};

/// How long a listing serves as evidence that the bucket exists.
const BUCKET_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A client that can also list page by page.
trait PagedStore: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> PagedStore for T {}

pub(super) struct BucketTarget {
    store: Box<dyn PagedStore>,
    pub(super) bucket: Bucket,
    /// Set unless the bucket is an Azure container.
    pub(super) s3: Option<S3>,
    /// The values that are removed from errors.
    secrets: Vec<String>,
    bucket_seen: Mutex<Option<Instant>>,
}

/// Marks the errors of a credential provider, which otherwise look like those of the bucket's server.
#[derive(Debug)]
struct Provider(AwsCredentialProvider);

#[derive(Debug, thiserror::Error)]
#[error("cannot obtain the credentials of the role")]
struct NoCredentials(#[source] object_store::Error);

#[async_trait]
impl CredentialProvider for Provider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.0.get_credential().await.map_err(|error| client_error(NoCredentials(error)))
    }
}

pub(super) fn client_error(error: impl Error + Send + Sync + 'static) -> object_store::Error {
    object_store::Error::Generic { store: "S3", source: Box::new(error) }
}

/// Creates the client of an S3 bucket. The error describes a problem with the credentials.
pub(super) fn s3(bucket: Bucket, credentials: &Credentials) -> Result<BucketTarget, String> {
    let region = bucket.realm.as_deref().or(credential(credentials, "AWS_REGION")).unwrap_or("us-east-1");
    if !is_name(region) {
        return Err(format!("AWS_REGION is {region:?}, but must be the name of a region, such as us-east-1"));
    }
    let custom = endpoint(credentials, "AWS_ENDPOINTS")?;
    let virtual_hosted = match credential(credentials, "VIRTUAL_HOSTED_STYLE") {
        Some("true") => true,
        Some("false") => false,
        Some(other) => return Err(format!("VIRTUAL_HOSTED_STYLE is {other:?}, but must be true or false")),
        // The certificates of AWS do not cover bucket names with dots.
        None => custom.is_none() && !bucket.name.contains('.'),
    };
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    let mut url = match custom {
        Some(url) => url,
        None => Url::parse(&format!("https://s3.{region}.{domain}")).map_err(|error| error.to_string())?,
    };
    if virtual_hosted {
        let host = url.domain().ok_or("VIRTUAL_HOSTED_STYLE needs a host name in AWS_ENDPOINTS, not an IP address")?;
        url.set_host(Some(&format!("{}.{host}", bucket.name))).map_err(|error| error.to_string())?;
    }
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&bucket.name)
        .with_region(region)
        .with_endpoint(url.as_str().trim_end_matches('/'))
        .with_virtual_hosted_style_request(virtual_hosted)
        .with_disable_bulk_delete(true)
        // A bucket with object lock rejects uploads without a checksum. The signature needs this digest in any case.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(no_retries());
    builder = server_side_encryption(builder, credentials, url.scheme() == "https")?;
    let role = credential(credentials, "AWS_IAM_ROLE_ARN");
    let mut uses_tls = url.scheme() == "https";
    match (token(credentials, "AWS_ACCESS_KEY_ID")?, credential(credentials, "AWS_SECRET_ACCESS_KEY"), role) {
        (Some(id), Some(secret), _) => {
            builder = builder.with_access_key_id(id).with_secret_access_key(secret);
            if let Some(token) = token(credentials, "AWS_SESSION_TOKEN")? {
                builder = builder.with_token(token);
            }
        }
        (None, None, Some(role)) => {
            // The platform provides the role's credentials through these variables, or through instance metadata.
            builder = builder.with_config(AmazonS3ConfigKey::RoleArn, role);
            for (name, key) in [
                ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
            ] {
                if let Ok(value) = std::env::var(name) {
                    builder = builder.with_config(key, value);
                    uses_tls = true;
                }
            }
        }
        _ => return Err("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or only AWS_IAM_ROLE_ARN".into()),
    }
    let client = Client::new(credentials, "AWS_CERT", uses_tls)?;
    let builder = builder.with_http_connector(client.clone());
    let provider = builder.clone().build().map_err(|error| error.to_string())?.credentials().clone();
    let builder = builder.with_credentials(Arc::new(Provider(provider)));
    let store = builder.clone().build().map_err(|error| error.to_string())?;
    let server = url.as_str().trim_end_matches('/');
    let s3 = S3 {
        builder,
        credentials: store.credentials().clone(),
        client: HttpClient::new(client),
        url: if virtual_hosted { server.to_owned() } else { format!("{server}/{}", bucket.name) },
        region: region.to_owned(),
    };
    Ok(BucketTarget { s3: Some(s3), ..BucketTarget::new(store, bucket, credentials) })
}

/// Applies the options for S3's server-side encryption. An option that the chosen method would ignore is an error.
fn server_side_encryption(
    mut builder: AmazonS3Builder,
    credentials: &Credentials,
    is_https: bool,
) -> Result<AmazonS3Builder, String> {
    const METHOD: &str = "AWS_SERVER_SIDE_ENCRYPTION";
    const KMS_KEY: &str = "AWS_SSE_KMS_KEY_ID";
    const BUCKET_KEY: &str = "AWS_SSE_BUCKET_KEY_ENABLED";
    const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";
    let allowed: &[&str] = match credential(credentials, METHOD) {
        None | Some("AES256") => &[METHOD],
        Some("aws:kms" | "aws:kms:dsse") => &[METHOD, KMS_KEY, BUCKET_KEY],
        Some("sse-c") => {
            let digits =
                credential(credentials, CUSTOMER_KEY).and_then(|key| key.strip_suffix('=')).unwrap_or_default();
            let is_digit = |c: char| c.is_ascii_alphanumeric() || "+/".contains(c);
            if digits.len() != 43 || !digits.chars().all(is_digit) || !is_https {
                return Err(format!("{METHOD} is sse-c, which needs HTTPS and 32 bytes in base64 in {CUSTOMER_KEY}"));
            }
            &[METHOD, CUSTOMER_KEY]
        }
        Some(other) => {
            return Err(format!("{METHOD} is {other:?}, but must be AES256, aws:kms, aws:kms:dsse or sse-c"));
        }
    };
    for name in [METHOD, KMS_KEY, BUCKET_KEY, CUSTOMER_KEY] {
        let Some(value) = token(credentials, name)? else { continue };
        if !allowed.contains(&name) {
            return Err(format!("{name} has no effect with this value of {METHOD}; change or remove one of them"));
        }
        let option = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>().map_err(|error| error.to_string())?;
        builder = builder.with_config(option, value);
    }
    Ok(builder)
}

/// Creates the client of an Azure container. The error describes a problem with the credentials.
pub(super) fn azure(bucket: Bucket, credentials: &Credentials) -> Result<BucketTarget, String> {
    let account = credential(credentials, "AZBLOB_ACCOUNT_NAME").filter(|account| is_name(account));
    let account = account.ok_or("set AZBLOB_ACCOUNT_NAME to the name of the storage account")?;
    let key = credential(credentials, "AZBLOB_ACCOUNT_KEY").ok_or("set AZBLOB_ACCOUNT_KEY")?;
    let url = match endpoint(credentials, "AZBLOB_ENDPOINT")? {
        Some(url) if url.domain().is_some_and(|host| host.starts_with(&format!("{account}."))) => url.into(),
        // Longhorn appends the account to the endpoint, as emulators expect.
        Some(url) => format!("{}/{account}", url.as_str().trim_end_matches('/')),
        None => format!("https://{account}.blob.{}", bucket.realm.as_deref().unwrap_or("core.windows.net")),
    };
    let store = MicrosoftAzureBuilder::new()
        .with_http_connector(Client::new(credentials, "AZBLOB_CERT", url.starts_with("https:"))?)
        .with_endpoint(url)
        .with_account(account)
        .with_access_key(key)
        .with_container_name(&bucket.name)
        .with_retry(no_retries())
        .build();
    // The other settings were checked above, and the library's error would quote a part of the key.
    Ok(BucketTarget::new(store.map_err(|_| "AZBLOB_ACCOUNT_KEY must be in base64")?, bucket, credentials))
}

fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

/// Reads a credential that is sent in an HTTP header.
fn token<'a>(credentials: &'a Credentials, key: &str) -> Result<Option<&'a str>, String> {
    match credential(credentials, key) {
        Some(value) if value.contains(|c: char| !c.is_ascii() || c.is_ascii_control()) => {
            Err(format!("{key} must consist of printable ASCII characters"))
        }
        other => Ok(other),
    }
}

/// Reads an endpoint. The scheme defaults to `https`.
fn endpoint(credentials: &Credentials, key: &str) -> Result<Option<Url>, String> {
    let Some(text) = credential(credentials, key) else { return Ok(None) };
    let url = Url::parse(&if text.contains("://") { text.to_owned() } else { format!("https://{text}") });
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ":/.-_[]".contains(c);
    match url {
        Ok(url) if matches!(url.scheme(), "http" | "https") && text.chars().all(is_plain) => Ok(Some(url)),
        // The error omits the value, which may contain a password or a signature.
        _ => Err(format!("{key} must be one URL without credentials or parameters, such as https://storage:9000")),
    }
}

/// The text of the first XML element `name`.
pub(super) fn element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn chain(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some::<&(dyn Error + 'static)>(error), |&error| error.source())
}

fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(inner) => is_tls_error(inner),
        None => error.is::<rustls::Error>(),
    }
}

/// The status and the body of the response that caused the error.
fn response(error: &object_store::Error) -> Option<(u16, &str)> {
    let failure = chain(error).find_map(|error| error.downcast_ref::<RetryError>())?;
    Some((failure.status()?.as_u16(), failure.body().unwrap_or_default()))
}

/// Selects the kind of error for a response. It is never `NotFound`, because a 404 can also refer to the bucket.
fn classify(status: u16, code: &str) -> fn(String) -> TargetError {
    let is_full = ["Quota", "StorageFull", "StorageCap", "cap_exceeded"].iter().any(|part| code.contains(part));
    match status {
        _ if status == 507 || is_full => TargetError::Full,
        401 | 403 => TargetError::Denied,
        300..=499 if !matches!(status, 404 | 408 | 410) => TargetError::Rejected,
        _ => TargetError::Unavailable,
    }
}

impl BucketTarget {
    fn new(store: impl PagedStore, bucket: Bucket, credentials: &Credentials) -> Self {
        let keys = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64", "AZBLOB_ACCOUNT_KEY"];
        let secrets = keys.iter().filter_map(|key| credential(credentials, key)).map(Into::into).collect();
        Self { store: Box::new(store), bucket, s3: None, secrets, bucket_seen: Mutex::new(None) }
    }

    pub(super) fn path(&self, key: &str, is_directory: bool) -> Result<Path, TargetError> {
        check_key(key, is_directory)?;
        Path::parse(child(self.bucket.prefix.as_ref(), key))
            .map_err(|error| TargetError::Invalid(format!("invalid key {key:?}: {error}")))
    }

    /// The key of a listed path. The prefix itself, which some tools store as a directory marker, has none.
    fn key(&self, path: &Path) -> Option<String> {
        let key = Path::from_iter(path.prefix_match(&self.bucket.prefix)?);
        (!key.is_root()).then(|| key.into())
    }

    fn objects(&self, directory: &Path, listed: Vec<ObjectMeta>) -> Vec<Object> {
        let listed = listed.iter().filter(|meta| meta.location != *directory);
        listed.filter_map(|meta| Some(object(self.key(&meta.location)?, meta))).collect()
    }

    pub(super) fn describe(&self, verb: &str, key: &str, cause: &str) -> String {
        let cause = self.secrets.iter().fold(cause.to_owned(), |cause, secret| cause.replace(secret, "***"));
        let cause: String = cause.chars().map(|c| if c.is_control() { ' ' } else { c }).take(500).collect();
        format!("cannot {verb} {:?} in bucket {}: {cause}", child(self.bucket.prefix.as_ref(), key), self.bucket.name)
    }

    pub(super) fn failed(&self, verb: &str, key: &str, error: &object_store::Error) -> TargetError {
        let lacks_credentials = chain(error).any(|cause| cause.is::<NoCredentials>());
        let Some((status, body)) = response(error) else {
            let mut cause = error.to_string();
            for source in chain(error).map(ToString::to_string) {
                if !cause.contains(&source) {
                    cause = format!("{cause}: {source}");
                }
            }
            // The library reports no status for the redirect that a wrong region causes.
            let is_redirect = chain(error).any(|cause| cause.is::<RetryError>())
                && !chain(error).any(|cause| cause.is::<HttpError>());
            let is_rejected = lacks_credentials || is_redirect || chain(error).any(is_tls_error);
            let text = self.describe(verb, key, &cause);
            return if is_rejected { TargetError::Rejected(text) } else { TargetError::Unavailable(text) };
        };
        if lacks_credentials {
            let cause = format!("the provider of the role's credentials answered with status {status}; check the role");
            return TargetError::Rejected(self.describe(verb, key, &cause));
        }
        self.refused(verb, key, status, body)
    }

    /// Converts an error response.
    pub(super) fn refused(&self, verb: &str, key: &str, status: u16, body: &str) -> TargetError {
        let code = element(body, "Code");
        let message = element(body, "Message");
        let advice = match status {
            401 | 403 => Some("check the credentials and their permissions"),
            300..=399 | 404 => Some("check that the bucket exists, and check the region and the endpoint"),
            _ => None,
        };
        let status_text = format!("the server answered with status {status}");
        let parts: Vec<_> = [Some(&*status_text), code, message, advice].into_iter().flatten().collect();
        classify(status, code.unwrap_or_default())(self.describe(verb, key, &parts.join("; ")))
    }

    async fn read(&self, key: &str, version: Option<&str>, limit: u64) -> Result<Bytes, TargetError> {
        let path = self.path(key, false)?;
        let options = GetOptions { version: version.map(str::to_owned), ..GetOptions::default() };
        let found = match self.store.get_opts(&path, options).await {
            Ok(found) => found,
            Err(error) => return Err(self.absent_or_failed("read", key, &path, error).await),
        };
        let size = found.meta.size;
        if size > limit {
            return Err(too_large(key, limit));
        }
        let data = found.bytes().await.map_err(|error| self.failed("read", key, &error))?;
        if data.len() as u64 != size {
            let cause = format!("the server sent {} of {size} bytes", data.len());
            return Err(TargetError::Unavailable(self.describe("read", key, &cause)));
        }
        Ok(data)
    }

    /// Converts the error of a request for one object, which may be missing.
    async fn absent_or_failed(&self, verb: &str, key: &str, path: &Path, error: object_store::Error) -> TargetError {
        if !matches!(error, object_store::Error::NotFound { .. }) {
            return self.failed(verb, key, &error);
        }
        let absent = || TargetError::NotFound(self.describe(verb, key, "the object does not exist"));
        match response(&error).and_then(|(_, body)| element(body, "Code")) {
            Some("NoSuchKey" | "NoSuchVersion" | "BlobNotFound") => return absent(),
            Some("NoSuchBucket" | "ContainerNotFound") => return self.failed(verb, key, &error),
            _ => {}
        }
        // The answer to HEAD has no body that says what is missing, so a listing has to show that the bucket exists.
        let seen = || self.bucket_seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen().is_none_or(|time| time.elapsed() > BUCKET_CHECK_INTERVAL) {
            if let Err(error) = self.store.list_with_delimiter(Some(path)).await {
                return self.failed(verb, key, &error);
            }
            *seen() = Some(Instant::now());
        }
        absent()
    }
}

fn object(key: String, meta: &ObjectMeta) -> Object {
    let modified = Timestamp::from_microsecond(meta.last_modified.timestamp_micros()).unwrap_or(Timestamp::MAX);
    Object { key, size: meta.size, modified }
}

#[async_trait]
impl Target for BucketTarget {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.read(key, None, limit).await
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        let path = self.path(key, false)?;
        match self.store.head(&path).await {
            Ok(meta) => Ok(object(key.to_owned(), &meta)),
            Err(error) => Err(self.absent_or_failed("inspect", key, &path, error).await),
        }
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        let written = self.store.put(&self.path(key, false)?, data.into()).await;
        written.map(drop).map_err(|error| self.failed("write", key, &error))
    }

    async fn create(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        let mode = object_store::PutMode::Create;
        match self.store.put_opts(&self.path(key, false)?, data.clone().into(), mode.into()).await {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            // Not every S3-compatible server implements `If-None-Match`.
            Err(error) if matches!(response(&error), Some((400 | 501, _))) => self.put(key, data).await,
            Err(error) => Err(self.failed("write", key, &error)),
        }
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        let path = self.path(key, false)?;
        let Err(error) = self.store.delete(&path).await else { return Ok(()) };
        match self.absent_or_failed("delete", key, &path, error).await {
            TargetError::NotFound(_) => Ok(()),
            error => Err(error),
        }
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        let path = self.path(directory, true)?;
        let prefix = (!path.is_root()).then(|| format!("{path}/"));
        let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        let mut listing = Listing::default();
        loop {
            let page = self.store.list_paginated(prefix.as_deref(), options.clone()).await;
            let page = page.map_err(|error| self.failed("list", directory, &error))?;
            listing.directories.extend(page.result.common_prefixes.iter().filter_map(|path| self.key(path)));
            listing.objects.extend(self.objects(&path, page.result.objects));
            check_count(directory, listing.objects.len() + listing.directories.len(), false)?;
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                // Two pages can report the same directory.
                listing.directories.sort_unstable();
                listing.directories.dedup();
                return Ok(listing);
            }
        }
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        let path = self.path(directory, true)?;
        let mut entries = self.store.list(Some(&path));
        let mut listed = Vec::new();
        while let Some(entry) = entries.try_next().await.map_err(|error| self.failed("list", directory, &error))? {
            listed.push(entry);
            check_count(directory, listed.len(), true)?;
        }
        Ok(self.objects(&path, listed))
    }

    async fn check_object_lock(&self) -> Result<(), TargetError> {
        self.require_object_lock().await
    }

    async fn versions(&self, key: &str, scope: Scope, until: Timestamp) -> Result<Versions, TargetError> {
        self.list_versions(key, scope, until).await
    }

    async fn get_version(&self, key: &str, version: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.s3()?;
        self.read(key, Some(version), limit).await
    }

    async fn put_locked(&self, key: &str, data: Bytes, lock: ObjectLock) -> Result<(), TargetError> {
        self.write_locked(key, data, lock).await
    }

    async fn version_lock(&self, key: &str, version: &str) -> Result<Option<ObjectLock>, TargetError> {
        self.get_retention(key, version).await
    }

    async fn lock_version(&self, key: &str, version: &str, lock: ObjectLock) -> Result<(), TargetError> {
        self.put_retention(key, version, lock).await
    }
}

#[cfg(test)]
mod tests {
    use super::{TargetError, classify, is_tls_error};
    use crate::target::open;

    #[test]
    fn bad_credentials_are_refused_by_key_and_without_their_values() {
        let s3 = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hunter2"), ("AWS_ENDPOINTS", "http://[::1]")];
        let azure = [("AZBLOB_ACCOUNT_NAME", "a"), ("AZBLOB_ACCOUNT_KEY", "AAAA"), ("AZBLOB_ENDPOINT", "http://h")];
        for (key, value) in [
            ("AWS_ACCESS_KEY_ID", ""),
            ("AWS_ACCESS_KEY_ID", "a\nhunter2"),
            ("AWS_ENDPOINTS", "https://id:hunter2@host"),
            ("AWS_ENDPOINTS", "http://a,http://b"),
            ("AWS_CERT", "hunter2"),
            ("AWS_SERVER_SIDE_ENCRYPTION", "yes"),
            ("AWS_SERVER_SIDE_ENCRYPTION", "sse-c"),
            ("AWS_SSE_KMS_KEY_ID", "hunter2"),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", "hunter2"),
            ("VIRTUAL_HOSTED_STYLE", "yes"),
            ("VIRTUAL_HOSTED_STYLE", "true"),
            ("HTTPS_PROXY", "http://id:hunter2@"),
            ("AZBLOB_ACCOUNT_NAME", "a/b"),
            ("AZBLOB_ACCOUNT_KEY", "hunter2!"),
        ] {
            let (url, valid) = if key.starts_with("AZBLOB") { ("azblob://b/", azure) } else { ("s3://b@r/", s3) };
            let mut credentials = valid.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            assert!(open(url, &credentials).is_ok());
            credentials.insert(key.into(), value.into());
            let error = open(url, &credentials).err().expect(value).to_string();
            assert!(error.contains(key) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn a_rejection_differs_from_an_outage() {
        for (status, is_rejected) in [(307, true), (400, true), (407, true), (404, false), (503, false)] {
            assert_eq!(matches!(classify(status, "")(String::new()), TargetError::Rejected(_)), is_rejected);
        }
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::Expired);
        assert!(is_tls_error(&std::io::Error::other(std::io::Error::other(untrusted))));
        assert!(!is_tls_error(&std::io::Error::other("connection reset")));
    }
}
