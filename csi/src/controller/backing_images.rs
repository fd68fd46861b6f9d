//! The `backingImage` parameters of a StorageClass, which have the same names as in Longhorn.
//!
//! *Invariants.* An existing image is used only if it matches the source and checksum that the parameters give. The driver
//! never deletes an image.

use addax_api::backing_image::{ImageSource, ImageState, MAX_NAME};
use addax_api::name::validate_label;
use addax_api::{BackingImage, BackingImageSpec};
use tonic::Status;

use super::Controller;
use crate::objects::{Backoff, is_deleting};
use crate::{Map, Result, parameters};

const IMAGE: &str = "backingImage";

/// Returns the name and spec of the requested image. The source is empty if the image must already exist.
fn parse(given: &Map) -> Result<Option<(&str, BackingImageSpec)>> {
    let get = |suffix: &str| given.get(&format!("{IMAGE}{suffix}")).map_or("", String::as_str);
    let invalid = |why: String| Status::invalid_argument(format!("parameter {why}"));
    if get("").is_empty() {
        let stray = given.iter().find(|(name, text)| name.starts_with(IMAGE) && !text.is_empty());
        return stray.map_or(Ok(None), |(name, _)| Err(invalid(format!("{name} requires {IMAGE}"))));
    }
    validate_label(IMAGE, get(""), MAX_NAME).map_err(|error| invalid(error.to_string()))?;
    if parameters::is_encrypted(given) {
        return Err(invalid(format!("encrypted cannot be combined with {IMAGE}, because images are not encrypted")));
    }
    let field = |key: &str| {
        let fields: Map = serde_json::from_str(get("DataSourceParameters")).unwrap_or_default();
        let missing = || invalid(format!("{IMAGE}DataSourceParameters must be a JSON object with the string {key:?}"));
        fields.get(key).filter(|text| !text.is_empty()).cloned().ok_or_else(missing)
    };
    let mut spec = BackingImageSpec::with_source(ImageSource::default());
    match get("DataSourceType") {
        "download" => spec.source.url = field("url")?,
        "export-from-volume" => spec.source.volume = field("volume-name")?,
        _ if get("DataSourceParameters").is_empty() => {}
        _ => return Err(invalid(format!("{IMAGE}DataSourceParameters requires {IMAGE}DataSourceType"))),
    }
    spec.checksum = get("Checksum").to_ascii_lowercase();
    spec.min_number_of_copies = get("MinNumberOfCopies").parse().unwrap_or(spec.min_number_of_copies);
    spec.node_selector = parameters::names(get("NodeSelector")).map(str::to_owned).collect();
    spec.disk_selector = parameters::names(get("DiskSelector")).map(str::to_owned).collect();
    Ok(Some((get(""), spec)))
}

/// Whether a ready image is the one that the parameters describe.
fn is_same(image: &BackingImage, wanted: &BackingImageSpec) -> bool {
    let Some(import) = image.import_status().filter(|_| !wanted.checksum.is_empty()) else {
        // An image that was restored from a backup or adopted no longer names its original source.
        let has_source = image.spec.source.backup.is_none() && image.spec.source.adopted.is_empty();
        let is_comparable = has_source && wanted.source != ImageSource::default();
        return wanted.checksum.is_empty() && (!is_comparable || wanted.source == image.spec.source);
    };
    [&import.checksum, &image.spec.checksum].contains(&&wanted.checksum)
}

impl Controller {
    /// Returns the image that the parameters name, once it is ready. Creates it if the parameters give its source.
    pub(super) async fn requested_image(&self, given: &Map) -> Result<Option<BackingImage>> {
        let Some((name, wanted)) = parse(given)? else { return Ok(None) };
        if wanted.source != ImageSource::default() && self.objects.find::<BackingImage>(name).await?.is_none() {
            // A request for another volume may create the image at the same time.
            if let Err(error) = self.objects.create(&BackingImage::new(name, wanted.clone())).await {
                self.objects.find::<BackingImage>(name).await?.ok_or(error)?;
            }
        }
        let timeout = Backoff::new();
        loop {
            let image: BackingImage = self.objects.get(name).await?;
            let status = image.status.clone().unwrap_or_default();
            let why = match status.state {
                _ if is_deleting(&image) => "is being deleted".to_owned(),
                ImageState::Ready if is_same(&image, &wanted) => return Ok(Some(image)),
                ImageState::Ready => {
                    "has another source or checksum than the StorageClass; use another name".to_owned()
                }
                ImageState::Failed => format!("has failed; delete it to try again: {}", status.message),
                _ => {
                    timeout.pause(format!("backing image {name} is not ready yet: {}", status.message)).await?;
                    continue;
                }
            };
            return Err(Status::failed_precondition(format!("backing image {name} {why}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn longhorn_parameters_describe_an_image() {
        let spec = |given: Value| {
            let given: Map = serde_json::from_value(given).unwrap();
            parse(&given).map(|found| found.unwrap().1)
        };
        let download = |fields: &str| {
            spec(
                json!({IMAGE: "i", "backingImageDataSourceType": "download", "backingImageDataSourceParameters": fields}),
            )
        };
        let image = BackingImage::new("i", download(r#"{"url": "https://example.com/a"}"#).unwrap());
        assert_eq!(image.spec.source.url, "https://example.com/a");
        assert!(is_same(&image, &image.spec) && is_same(&image, &spec(json!({IMAGE: "i"})).unwrap()));
        assert!(!is_same(&image, &download(r#"{"url": "https://example.com/b"}"#).unwrap()));
        assert!(!is_same(&image, &spec(json!({IMAGE: "i", "backingImageChecksum": "00"})).unwrap()));
        assert!(download("{}").is_err() && spec(json!({"backingImageChecksum": "00"})).is_err());
        assert!(spec(json!({IMAGE: "i", "encrypted": "true"})).is_err());
    }
}
