//! Finds and creates snapshots and backups by their names within a volume. [`Names`] makes the decisions.

use addax_api::scoped_name::{Names, Scoped};
use anyhow::Result;
use kube::Client;
use kube::api::PostParams;
use serde::Serialize;

use super::{Object, api, api_error, list};

/// Maximum number of requests to create one object. Each further request follows a race with another creator.
const ATTEMPTS_MAX: u32 = 4;

/// Returns the object that `text` selects, and the name under which users see it. See [`Names::resolve`].
pub async fn find<K: Object + Scoped>(client: &Client, text: &str, within: Option<&str>) -> Result<(K, String)> {
    let all = list::<K>(client).await?;
    let names = Names::new(&all);
    let found = names.resolve(text, within)?;
    Ok((found.clone(), names.shown(found.object_name()).to_owned()))
}

/// Returns the name of the object that `text` selects.
pub async fn object_name<K: Object + Scoped>(client: &Client, text: &str, within: Option<&str>) -> Result<String> {
    Ok(find::<K>(client, text, within).await?.0.object_name().to_owned())
}

/// Returns the name under which users see an object, or its object name if the objects cannot be listed.
pub async fn shown<K: Object + Scoped>(client: &Client, object_name: &str) -> String {
    let all = list::<K>(client).await.unwrap_or_default();
    Names::new(&all).shown(object_name).to_owned()
}

/// Creates an object that has `name` within `volume`. `build` makes it from its object name, and `holds_name` selects
/// the existing objects whose given names count as taken.
pub async fn create<K: Object + Scoped + Serialize>(
    client: &Client,
    (volume, name): (&str, &str),
    holds_name: impl Fn(&K) -> bool,
    build: impl Fn(&str) -> K,
) -> Result<K> {
    let mut attempts = 1;
    loop {
        let mut all = list::<K>(client).await?;
        all.retain(|other| other.object_name() == name || holds_name(other));
        let object = build(&Names::new(&all).choose(volume, name)?);
        match api::<K>(client).create(&PostParams::default(), &object).await {
            Err(kube::Error::Api(status)) if status.code == 409 && attempts < ATTEMPTS_MAX => attempts += 1,
            answer => return answer.map_err(api_error),
        }
    }
}
