//! URLs of targets and backups, and credentials from the environment. This module does not contact any server.

use addax_api::backup_target::credential_keys;
use addax_backup_store::target::{Credentials, check_url};
use anyhow::{Result, bail, ensure};

/// Checks the URL of a target.
///
/// # Errors
/// Explains what is wrong with the URL.
pub fn check(url: &str) -> Result<()> {
    let path = url.strip_prefix("vfs://").or_else(|| (!url.contains(':')).then_some(url));
    match path {
        Some(path) if !path.starts_with('/') => {
            bail!("{url:?} is not the URL of a target: a directory needs an absolute path, such as vfs:///mnt/backups")
        }
        Some(path) if path == url => bail!("{url:?} is not the URL of a target: use vfs://{url} for this directory"),
        _ => Ok(check_url(url)?),
    }
}

/// Returns the credentials for a target among the variables that `get` returns.
///
/// # Errors
/// Names the required variables if the target needs credentials and they are not set.
pub fn credentials(url: &str, get: impl Fn(&str) -> Option<String>) -> Result<Credentials> {
    let (prefixes, required): (&[&str], _) = match url.split_once("://") {
        Some(("s3", _)) => (&["AWS_", "VIRTUAL_"], ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]),
        Some(("azblob", _)) => (&["AZBLOB_"], ["AZBLOB_ACCOUNT_NAME", "AZBLOB_ACCOUNT_KEY"]),
        _ => return Ok(Credentials::new()),
    };
    let keys = credential_keys(url).iter().filter(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
    // The AWS tools read the endpoint from another variable. Ignoring it would send the requests to the wrong server.
    let get = |key: &str| get(key).or_else(|| (key == "AWS_ENDPOINTS").then(|| get("AWS_ENDPOINT_URL")).flatten());
    let found = keys.filter_map(|key| Some(((*key).to_owned(), get(key).filter(|value| !value.is_empty())?)));
    let found: Credentials = found.collect();
    ensure!(
        required.iter().all(|key| found.contains_key(*key)) || found.contains_key("AWS_IAM_ROLE_ARN"),
        "{url} needs credentials: set the environment variables {}",
        required.join(" and ")
    );
    Ok(found)
}

/// Whether a key of a target's Secret describes the server or its encryption, and so outlasts a change of the credentials.
fn is_option(key: &str) -> bool {
    !matches!(
        key,
        "AWS_ACCESS_KEY_ID"
            | "AWS_SECRET_ACCESS_KEY"
            | "AWS_SESSION_TOKEN"
            | "AWS_IAM_ROLE_ARN"
            | "AZBLOB_ACCOUNT_NAME"
            | "AZBLOB_ACCOUNT_KEY"
    )
}

/// Returns [`credentials`] with the options of the `previous` Secret whose variables are unset. An empty variable removes its option.
///
/// # Errors
/// As [`credentials`].
pub fn replaced(url: &str, previous: &Credentials, get: impl Fn(&str) -> Option<String>) -> Result<Credentials> {
    let kept = |key: &str| previous.get(key).filter(|_| is_option(key)).cloned();
    credentials(url, |key| match key {
        "AWS_ENDPOINTS" => get(key).or_else(|| get("AWS_ENDPOINT_URL")).or_else(|| kept(key)),
        _ => get(key).or_else(|| kept(key)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_keep_the_server_and_its_encryption() {
        let of = |pairs: &[(&str, &str)]| -> Credentials {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let keys = [("AWS_ACCESS_KEY_ID", "new"), ("AWS_SECRET_ACCESS_KEY", "new")];
        let options = [("AWS_ENDPOINTS", "https://s3.example.com"), ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")];
        let previous = of(&[options[0], options[1], ("AWS_SESSION_TOKEN", "old"), ("AWS_CERT", "old")]);
        let environment = of(&[keys[0], keys[1], ("AWS_CERT", "")]);
        let found = replaced("s3://bucket@region/", &previous, |key| environment.get(key).cloned()).unwrap();
        assert_eq!(found, of(&[keys, options].concat()));
    }

    #[test]
    fn a_relative_directory_is_rejected_with_an_example() {
        for url in ["vfs://backups", "./backups", "backups"] {
            assert!(check(url).unwrap_err().to_string().contains("vfs:///mnt/backups"), "{url}");
        }
        assert!(check("/srv/b").unwrap_err().to_string().contains("use vfs:///srv/b"));
        check("s3://bucket@us-east-1/path").unwrap();
    }

    #[test]
    fn only_the_credentials_of_the_scheme_are_read() {
        let all = |key: &str| (key != "AWS_ENDPOINTS").then(|| key.to_owned());
        let s3 = credentials("s3://bucket@region/", all).unwrap();
        assert_eq!(s3["AWS_ENDPOINTS"], "AWS_ENDPOINT_URL");
        assert!(!s3.contains_key("AZBLOB_ACCOUNT_KEY"));
        assert!(credentials("vfs:///backups", all).unwrap().is_empty());
        let error = credentials("azblob://container@core.windows.net/", |_| None).unwrap_err();
        assert!(error.to_string().contains("AZBLOB_ACCOUNT_NAME and AZBLOB_ACCOUNT_KEY"));
    }
}
