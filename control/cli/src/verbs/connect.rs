//! What a host has to type to reach a volume that was attached.

use std::fmt::Write;

use addax_api::Volume;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK, Frontend};
use addax_api::volume::Endpoint;
use addax_api::volume_attachment::TicketParameters;
use anyhow::Result;
use kube::Client;

use super::{api, api_error, host_secret};
use crate::output::{self, Format};

/// Where the commands expect a host's keys.
const KEY_FOLDER: &str = "/etc/nvme";

/// A host, and the name and the entries of its Secret.
type Host = (String, Option<(String, Vec<&'static str>)>);

/// Prints the endpoint; for people, as commands.
pub async fn print(
    client: &Client,
    volume: &str,
    endpoint: Endpoint,
    ticket: &TicketParameters,
    format: Format,
) -> Result<()> {
    if format != Format::Table {
        return output::print(format, &[], &[endpoint], |_| Vec::new());
    }
    let spec = api::<Volume>(client).get(volume).await.map_err(api_error)?.spec;
    let own = spec.allowed_hosts.iter().filter(|host| !ticket.allowed_hosts.contains(host));
    let mut hosts = Vec::new();
    for host in ticket.allowed_hosts.iter().chain(own) {
        let of_ticket =
            Some(&ticket.host_secret).filter(|name| !name.is_empty() && ticket.allowed_hosts.contains(host));
        let secret = match spec.host_secrets.get(host).or(of_ticket) {
            Some(name) => Some((name.clone(), host_secret::entries(&host_secret::find(client, name).await?))),
            None => None,
        };
        hosts.push((host.clone(), secret));
    }
    print!("{}", commands(spec.frontend, &endpoint, &hosts)?);
    Ok(())
}

fn commands(frontend: Frontend, endpoint: &Endpoint, hosts: &[Host]) -> Result<String> {
    let Endpoint { nqn, traddr, trsvcid, path, .. } = endpoint;
    let mut text = match frontend {
        Frontend::Nbd => return Ok(format!("attached; on its node:\n  qemu-img info '{path}'\n")),
        Frontend::Ublk => return Ok(format!("attached; on its node it is the block device {path}\n")),
        Frontend::Vhost => {
            return Ok(format!(
                "attached; for a QEMU on its node, with the guest's memory as RAM:\n  \
                 -object memory-backend-memfd,id=mem,size=RAM,share=on -machine memory-backend=mem \\\n  \
                 -chardev socket,id=disk,path={path},reconnect=1 -device vhost-user-blk-pci,chardev=disk\n"
            ));
        }
        Frontend::None => return Ok("attached; with frontend none no host can reach it\n".to_owned()),
        Frontend::Nvmf if hosts.is_empty() => {
            return Ok("attached; no host may connect yet: give its NQN with --host-nqn\n".to_owned());
        }
        Frontend::Nvmf => "attached; on a host that may connect:\n  modprobe nvme-tcp\n".to_owned(),
    };
    for (host, secret) in hosts {
        let mut connect = format!("  nvme connect -t tcp -a {traddr} -s {trsvcid} -n {nqn} -q {host}");
        if let Some((name, entries)) = secret {
            writeln!(text, "  addax host-secret export {name} --to {KEY_FOLDER}    # or copy these files there")?;
            for entry in entries {
                let key = format!("\"$(cat {KEY_FOLDER}/{name}.{entry})\"");
                match *entry {
                    ENTRY_DHCHAP => write!(connect, " --dhchap-secret {key}")?,
                    ENTRY_DHCHAP_CTRLR => write!(connect, " --dhchap-ctrl-secret {key}")?,
                    ENTRY_PSK => {
                        writeln!(
                            text,
                            "  nvme check-tls-key --insert --identity 1 -n {host} -c {nqn} -d {key}    # tlshd has to run"
                        )?;
                        connect += " --tls";
                    }
                    _ => {}
                }
            }
        }
        writeln!(text, "{connect}")?;
    }
    Ok(text)
}
