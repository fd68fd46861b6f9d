//! `addax volume libvirt-xml`: the `<disk>` element with which a libvirt domain uses a volume.
//!
//! *Invariants.* The element names the volume by its UUID, so it stays valid as long as the volume exists, and never refers to
//! another volume. Its paths are computed here, because any node can write the endpoint in a volume's status. All values are
//! validated and need no escaping.

use addax_api::access::Frontend;
use addax_api::name::validate_volume_name;
use addax_api::{Volume, VolumeSpec};
use anyhow::{Context as _, Result, bail, ensure};
use uuid::Uuid;

use super::existing;
use crate::context::Context;
use crate::output;

/// How long QEMU holds the requests of an NBD disk while it reconnects, in seconds. It then pauses the virtual machine.
const NBD_RECONNECT_SECONDS: u32 = 600;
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
    let is_outdated = endpoint.is_some_and(|endpoint| match volume.spec.frontend.owned_socket(name, uuid.as_u128()) {
        Some(socket) => !endpoint.path.ends_with(&socket),
        None => !endpoint.path.is_empty(),
    });
    if is_outdated {
        eprintln!("warning: volume {name} was attached with another frontend or socket owner; detach and attach it");
    }
    output::print_value(cx.format, "xml", &xml)
}

fn disk(name: &str, uuid: Uuid, spec: &VolumeSpec, target: &str) -> Result<String> {
    let socket = spec.frontend.owned_socket(name, uuid.as_u128()).unwrap_or_default();
    ensure!(
        socket.is_empty() || !spec.socket_owner.is_empty(),
        "QEMU cannot reach the socket of volume {name}, which has no owner; run `addax volume set {name} --socket-owner USER` \
         with the user that runs QEMU, such as libvirt-qemu"
    );
    let sector = spec.sector_size;
    let serial: String = uuid.simple().to_string().chars().take(SERIAL_LENGTH).collect();
    // A migration is safe only if the host caches nothing. A paused machine can be resumed, but a guest that has seen an I/O
    // error usually needs a reboot.
    let driver = "name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'";
    let properties = [
        format!("<blockio logical_block_size='{sector}' physical_block_size='4096'/>"),
        format!("<serial>{serial}</serial>"),
    ];
    let (type_, mut lines) = match spec.frontend {
        Frontend::Nvmf | Frontend::Rdma => {
            let source = format!("<source dev='/dev/disk/by-id/nvme-uuid.{uuid}'/>");
            ("block", vec![format!("<driver {driver} io='native'/>"), source])
        }
        Frontend::Nbd => {
            let lines = vec![
                format!("<driver {driver}/>"),
                "<source protocol='nbd'>".to_owned(),
                format!("  <host transport='unix' socket='{socket}'/>"),
                format!("  <reconnect delay='{NBD_RECONNECT_SECONDS}'/>"),
                "</source>".to_owned(),
            ];
            ("network", lines)
        }
        Frontend::Vhost => {
            let lines = vec![
                "<!-- The domain needs shared memory:".to_owned(),
                "     <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking> -->".to_owned(),
                "<driver name='qemu' type='raw'/>".to_owned(),
                format!("<source type='unix' path='{socket}'>"),
                "  <reconnect enabled='yes' timeout='1'/>".to_owned(),
                "</source>".to_owned(),
            ];
            ("vhostuser", lines)
        }
        Frontend::Ublk | Frontend::None => bail!(
            "volume {name} has frontend {}, which has no stable path; run `addax volume set {name} --frontend MODE` with nvmf, \
             nbd or vhost",
            output::word(&spec.frontend)
        ),
    };
    lines.push(format!("<target dev='{target}' bus='virtio'/>"));
    // The engine itself reports the properties of a vhost-user disk, and libvirt rejects them.
    if spec.frontend != Frontend::Vhost {
        lines.extend(properties);
    }
    Ok(format!("<disk type='{type_}' device='disk' snapshot='no'>\n  {}\n</disk>", lines.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: Uuid = Uuid::from_u128(0x0123_4567_89ab_4def_8123_4567_89ab_cdef);

    fn xml(frontend: Frontend, socket_owner: &str, uuid: Uuid) -> Result<String> {
        let spec = VolumeSpec { frontend, socket_owner: socket_owner.to_owned(), ..VolumeSpec::with_size(1) };
        disk("data", uuid, &spec, "vdb")
    }

    #[test]
    fn a_disk_refers_to_one_volume_even_if_its_name_is_reused() {
        for (frontend, source) in [
            (Frontend::Nvmf, "dev='/dev/disk/by-id/nvme-uuid.01234567-89ab-4def-8123-456789abcdef'"),
            (Frontend::Nbd, "socket='/run/addax-sockets/data.0123456789ab4def.nbd'"),
            (Frontend::Vhost, "path='/run/addax-sockets/data.0123456789ab4def.vhost'"),
        ] {
            let text = xml(frontend, "qemu", UUID).unwrap();
            assert!(text.contains(source) && text.contains("<target dev='vdb'"), "{text}");
            assert_eq!(text.contains("logical_block_size='4096'"), frontend != Frontend::Vhost);
            assert!(!xml(frontend, "qemu", Uuid::max()).unwrap().contains(source));
        }
    }

    #[test]
    fn a_volume_without_a_stable_path_and_an_invalid_target_are_rejected() {
        assert!(xml(Frontend::Nvmf, "", UUID).is_ok());
        for frontend in [Frontend::Nbd, Frontend::Vhost, Frontend::Ublk, Frontend::None] {
            assert!(xml(frontend, "", UUID).is_err());
        }
        assert!(parse_target("vdaa").is_ok());
        assert!(["vd", "sda", "vda1", "vda'/>"].into_iter().all(|text| parse_target(text).is_err()));
    }
}
