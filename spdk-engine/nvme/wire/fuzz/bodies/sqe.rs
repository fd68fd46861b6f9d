//! Fuzzes submission entries: an accepted entry must round-trip.

use nvme_wire::admin::AdminCommand;
use nvme_wire::command::dsm_ranges;
use nvme_wire::fabrics::FabricsCommand;
use nvme_wire::{IoCommand, Sgl, Sqe};

pub fn run(bytes: &[u8]) {
    let Some(sqe) = Sqe::parse(bytes) else {
        assert!(bytes.len() < Sqe::SIZE);
        return;
    };
    let cid = sqe.cid.get();
    let nsid = sqe.nsid.get();
    let _ = (sqe.fuse(), sqe.direction());
    let sgl = Sgl::parse(&sqe.dptr).unwrap_or(Sgl::NONE);
    assert_eq!(Sgl::parse(&sgl.encode()), Ok(sgl));
    let _ = sgl.check(131_072, 4096, 512);
    if let Ok(command) = IoCommand::parse(&sqe) {
        assert_eq!(IoCommand::parse(&command.to_sqe(cid, nsid, sgl)), Ok(command));
    }
    if let Ok(command) = AdminCommand::parse(&sqe) {
        assert_eq!(AdminCommand::parse(&command.to_sqe(cid, nsid, sgl)), Ok(command));
    }
    if let Ok(command) = FabricsCommand::parse(&sqe) {
        assert_eq!(FabricsCommand::parse(&command.to_sqe(cid, sgl)), Ok(command));
    }
    let data = &bytes[Sqe::SIZE..];
    assert_eq!(dsm_ranges(data, 256).count(), (data.len() / 16).min(256));
}
