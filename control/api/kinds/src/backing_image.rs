//! BackingImage: read-only contents from which volumes are created as thin clones.
//!
//! *Writers.* The backup controller imports a file or a backup into a snapshot, and writes `status.import`. The manager
//! that owns the object copies the snapshot to disks, and writes the rest of the status. Either sets a missing
//! `spec.sectorSize` from the source before the first copy exists. Unlike the status, the spec survives adoption and
//! system restores.
//!
//! *Copies.* The copy on one disk is a Replica with `spec.imageCopy`. It belongs to no Volume, and holds the image as its only
//! snapshot (ADR 49).

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup_target::default_name;
use crate::types::is_default;
use crate::volume::{DEFAULT_SECTOR_SIZE, valid_sector_size};

/// Maximum length of the name of a backing image.
pub const MAX_NAME: usize = 40;
/// The label that names the backing image for which an object was created.
pub const LABEL_BACKING_IMAGE: &str = "addax.io/backing-image";
/// The label of a staging volume, into which the named backing image is imported.
pub const LABEL_IMPORT: &str = "addax.io/import-of";
/// Prefix of `spec.volumeName` of image copies. No Volume may have a name with this prefix.
pub const COPY_PREFIX: &str = "addax-image-";

/// Returns `spec.volumeName` of the Replicas that are the copies of an image.
pub fn copy_volume_name(image: &str) -> String {
    format!("{COPY_PREFIX}{image}")
}

/// Returns the image of which a replica with this name is a copy, or `None` for a replica of a volume.
pub fn image_of_copy(replica: &str) -> Option<&str> {
    crate::name::volume_of_replica(replica)?.strip_prefix(COPY_PREFIX)
}

/// Desired state of the backing image.
#[derive(CustomResource, Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "BackingImage",
    plural = "backingimages",
    shortname = "axbi",
    category = "addax",
    namespaced,
    status = "BackingImageStatus",
    derive = "PartialEq",
    doc = "A read-only disk image from which volumes are created as thin clones.",
    validation = Rule::new("self.metadata.name.size() <= 40 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 40 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Size", type_ = "integer", json_path = ".status.size"),
    printcolumn(name = "Copies", type_ = "integer", json_path = ".status.readyCopies"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.sectorSize) || has(self.sectorSize)").message("sectorSize cannot be removed once it is set")
)]
#[serde(rename_all = "camelCase")]
pub struct BackingImageSpec {
    /// Source of the image's contents. Immutable.
    pub source: ImageSource,

    /// Expected SHA-256 or SHA-512 checksum of the source file, in hexadecimal. If empty, any contents are accepted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 128), regex(pattern = "^([0-9a-f]{64}|[0-9a-f]{128})?$"))]
    pub checksum: String,

    /// Logical sector size that the contents require, in bytes: 512 or 4096. If it is omitted, Addax sets it from the source
    /// volume, the backup or a GUID partition table. If it remains unset, volumes default to 512 and may use either size.
    /// Immutable once it is set.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("enum" = [512, 4096]))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sectorSize cannot change once it is set"))]
    pub sector_size: u32,

    /// Whether the URL and its redirects may lead to loopback, link-local and cloud metadata addresses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_local_addresses: bool,

    /// Number of nodes that keep a copy even if no volume uses the image there. Defaults to 2.
    #[serde(default = "default_copies")]
    #[schemars(range(min = 1, max = 20))]
    pub min_number_of_copies: u32,

    /// Tags that a node must have to receive a copy that no replica needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub node_selector: Vec<String>,

    /// Tags that a disk must have to receive a copy that no replica needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub disk_selector: Vec<String>,
}

impl BackingImageSpec {
    /// Returns a spec with default values for all fields except the source.
    pub fn with_source(source: ImageSource) -> Self {
        Self {
            source,
            checksum: String::new(),
            sector_size: 0,
            allow_local_addresses: false,
            min_number_of_copies: default_copies(),
            node_selector: Vec::new(),
            disk_selector: Vec::new(),
        }
    }
}

fn default_copies() -> u32 {
    2
}

/// Source of the contents of a backing image. Exactly one field must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("(has(self.url) ? 1 : 0) + (has(self.upload) && self.upload ? 1 : 0) + (has(self.volume) ? 1 : 0) + (has(self.snapshot) ? 1 : 0) + (has(self.backup) ? 1 : 0) + (has(self.adopted) ? 1 : 0) == 1").message("exactly one of url, upload, volume, snapshot, backup and adopted must be set"),
    validation = Rule::new("self == oldSelf").message("source cannot change after the image is created")
)]
#[serde(rename_all = "camelCase")]
pub struct ImageSource {
    /// HTTP or HTTPS URL of a raw or qcow2 file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 4096))]
    pub url: String,

    /// Whether the file is uploaded from the command line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub upload: bool,

    /// Name of a volume whose current contents are copied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 52))]
    pub volume: String,

    /// Name of a snapshot whose contents are copied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// Backup of a backing image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<ImageBackupReference>,

    /// UUID of contents that the disks already hold. `addax volume adopt` sets it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 36, max = 36))]
    pub adopted: String,
}

/// The location of a backup of a backing image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImageBackupReference {
    /// Name of the BackupTarget. Defaults to `default`.
    #[serde(default = "default_name")]
    #[schemars(length(min = 1, max = 63))]
    pub backup_target: String,

    /// Name of the backing image in the store.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

spelled! {
    /// State of a backing image.
    enum ImageState {
        /// The contents are being imported, or copied to the first disk.
        #[default]
        Pending = "pending",
        /// At least one complete copy is available.
        Ready = "ready",
        /// The image was ready, but no complete copy is available now.
        Unavailable = "unavailable",
        /// The import failed permanently. Delete the image and create it again.
        Failed = "failed",
    }
}

/// Observed state of the backing image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackingImageStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// State of the image.
    #[serde(default)]
    pub state: ImageState,

    /// Why the image is not ready, has too few copies, or cannot be deleted yet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,

    /// UUID of the snapshot that holds the contents on every disk. It is set once, when the first copy is complete.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uuid: String,

    /// Size of the contents in bytes, rounded up to a multiple of 1 MiB. A volume must be at least this large.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: i64,

    /// Bytes that one copy occupies on its disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allocated_bytes: i64,

    /// Number of complete copies that are available.
    #[serde(default)]
    pub ready_copies: u32,

    /// Status of the import of a file or a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportStatus>,
}

/// Status of the import of a file or a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImportStatus {
    /// Node whose agent fetches or receives the source file.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    pub node_id: String,

    /// Name of the temporary snapshot that holds the complete, verified contents.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,

    /// Progress of the import in percent.
    #[serde(default)]
    pub progress: u32,

    /// SHA-512 checksum of the source file, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub checksum: String,

    /// Exact size of the disk that the source file describes, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub virtual_size: i64,

    /// Whether the import failed permanently.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failed: bool,

    /// Reason why the import is delayed or failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl BackingImage {
    /// Returns the status of the import, if one has started.
    pub fn import_status(&self) -> Option<&ImportStatus> {
        self.status.as_ref()?.import.as_ref()
    }

    /// Whether the source is a file whose import has neither finished nor failed, and is still wanted.
    pub fn is_importing(&self) -> bool {
        let source = &self.spec.source;
        (source.upload || !source.url.is_empty() || source.backup.is_some())
            && self.metadata.deletion_timestamp.is_none()
            && self.stored().is_none()
            && self.import_status().is_none_or(|import| !import.failed)
    }

    /// Returns the sector size of a volume that is created from the stored image, given the size that the volume requests.
    ///
    /// # Errors
    /// Fails if the image requires another sector size.
    pub fn sector_size_for(&self, requested: Option<u32>) -> Result<u32, SectorSizeMismatch> {
        match (valid_sector_size(self.spec.sector_size), requested) {
            (Some(required), Some(requested)) if requested != required => {
                Err(SectorSizeMismatch { image: self.metadata.name.clone().unwrap_or_default(), required, requested })
            }
            (Some(size), _) | (None, Some(size)) => Ok(size),
            // Image files almost always have 512-byte sectors.
            (None, None) if self.import_status().is_some() => Ok(512),
            (None, None) => Ok(DEFAULT_SECTOR_SIZE),
        }
    }

    /// Returns the name of the temporary volume into which the file is imported. It differs for a recreated image.
    pub fn staging_volume(&self) -> String {
        let [name, uid] = [&self.metadata.name, &self.metadata.uid].map(|text| text.as_deref().unwrap_or_default());
        format!("import-{name:.36}-{uid:.8}")
    }

    /// Returns the status once the contents have been stored on a disk. The image no longer needs its source from then on.
    pub fn stored(&self) -> Option<&BackingImageStatus> {
        self.status.as_ref().filter(|status| !status.uuid.is_empty())
    }
}

/// A volume requests a sector size that differs from that of its backing image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "backing image {image} has {required}-byte sectors, so the volume's sector size must be {required}, not {requested}"
)]
pub struct SectorSizeMismatch {
    image: String,
    required: u32,
    requested: u32,
}

/// The contents that an image copy holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImageCopy {
    /// UUID of the snapshot that holds the contents.
    #[schemars(length(min = 36, max = 36))]
    pub snapshot: String,
    /// Size of the contents in bytes.
    pub size: i64,
    /// Bytes that the complete copy is expected to occupy.
    pub allocated_bytes: i64,
}

impl crate::Replica {
    /// Whether the replica is an image copy that its agent has reported as complete.
    pub fn holds_image(&self) -> bool {
        let listed = |copy: &ImageCopy| self.status.as_ref()?.snapshots.as_ref()?.get(&copy.snapshot);
        self.spec.image_copy.as_ref().and_then(listed).is_some_and(|snapshot| snapshot.copied)
    }
}
