//! `addax volume libvirt-xml`: the `<disk>` element with which a libvirt domain uses a volume.
//!
//! *Invariants.* The element names the volume by its UUID, so it stays valid as long as the volume exists, and never refers to
//! another volume. Its path is computed here, because any node can write the endpoint in a volume's status. All values are
//! validated and need no escaping.

use addax_api::name::validate_volume_name;
use addax_api::{Volume, VolumeSpec};
use anyhow::{Context as _, Result, ensure};
use uuid::Uuid;

use super::existing;
use crate::context::Context;
use crate::output;

/// Maximum length of the serial number of a virtio disk.
const SERIAL_LENGTH: usize = 20;

#[derive(Debug, clap::Args)]
pub struct LibvirtArgs {
    /// Name of the volume.
    name: String,
    /// Name of the disk in the domain: vda, vdb and so on.
    #[arg(long, default_value = "vda", value_name = "DISK", value_parser = parse_target)]
    target: String,
}

fn parse_target(text: &str) -> Result<String, &'static str> {
    let is_valid = |letters: &str| !letters.is_empty() && letters.bytes().all(|letter| letter.is_ascii_lowercase());
    let target = text.strip_prefix("vd").is_some_and(is_valid).then(|| text.to_owned());
    target.ok_or("must be vd followed by lower-case letters, such as vdb")
}

/// Runs the command.
pub async fn run(cx: &Context, LibvirtArgs { name, target }: &LibvirtArgs) -> Result<()> {
    validate_volume_name(name)?;
    let volume = existing::<Volume>(&cx.client, name).await?;
    let uuid = Uuid::parse_str(volume.uuid()).with_context(|| format!("volume {name} has an invalid UUID"))?;
    let xml = disk(name, uuid, &volume.spec, target)?;
    let endpoint = volume.status.as_ref().and_then(|status| status.endpoint.as_ref());
    if endpoint.is_some_and(|endpoint| !endpoint.path.is_empty()) {
        eprintln!("warning: volume {name} was attached with another frontend; detach and attach it");
    }
    output::print_value(cx.format, "xml", &xml)
}

fn disk(name: &str, uuid: Uuid, spec: &VolumeSpec, target: &str) -> Result<String> {
    ensure!(
        spec.frontend.transport().is_some(),
        "volume {name} has frontend {}, which a virtual machine cannot use; run `addax volume set {name} --frontend nvmf`",
        output::word(&spec.frontend)
    );
    let sector = spec.sector_size;
    let serial: String = uuid.simple().to_string().chars().take(SERIAL_LENGTH).collect();
    // A migration is safe only if the host caches nothing. A paused machine can be resumed, but a guest that has seen an I/O
    // error usually needs a reboot.
    let driver = "name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'";
    let lines = [
        format!("<driver {driver} io='native'/>"),
        format!("<source dev='/dev/disk/by-id/nvme-uuid.{uuid}'/>"),
        format!("<target dev='{target}' bus='virtio'/>"),
        format!("<blockio logical_block_size='{sector}' physical_block_size='4096'/>"),
        format!("<serial>{serial}</serial>"),
    ];
    Ok(format!("<disk type='block' device='disk' snapshot='no'>\n  {}\n</disk>", lines.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use addax_api::access::Frontend;

    use super::*;

    const UUID: Uuid = Uuid::from_u128(0x0123_4567_89ab_4def_8123_4567_89ab_cdef);

    fn xml(frontend: Frontend, uuid: Uuid) -> Result<String> {
        let spec = VolumeSpec { frontend, ..VolumeSpec::with_size(1) };
        disk("data", uuid, &spec, "vdb")
    }

    #[test]
    fn a_disk_refers_to_one_volume_even_if_its_name_is_reused() {
        let source = "dev='/dev/disk/by-id/nvme-uuid.01234567-89ab-4def-8123-456789abcdef'";
        let text = xml(Frontend::Nvmf, UUID).unwrap();
        assert!(text.contains(source) && text.contains("<target dev='vdb'"), "{text}");
        assert!(text.contains("logical_block_size='4096'"), "{text}");
        assert!(!xml(Frontend::Nvmf, Uuid::max()).unwrap().contains(source));
    }

    #[test]
    fn a_volume_without_a_stable_path_and_an_invalid_target_are_rejected() {
        assert!(xml(Frontend::Rdma, UUID).is_ok());
        for frontend in [Frontend::Nbd, Frontend::Vhost, Frontend::Ublk, Frontend::None] {
            assert!(xml(frontend, UUID).is_err());
        }
        assert!(parse_target("vdaa").is_ok());
        assert!(["vd", "sda", "vda1", "vda'/>"].into_iter().all(|text| parse_target(text).is_err()));
    }
}
