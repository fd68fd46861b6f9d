//! PostgreSQL under `pgbench` sees no I/O error and loses no commit through partitions, moves and failovers.
//!
//! The server runs in a guest, on ext4 over the kernel's NVMe/TCP with a path to every node. `pgbench` runs outside the guest,
//! so its log of acknowledged commits survives when the guest is killed. A second guest then recovers the database from the
//! volume alone.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use e2e::availability::clients::host_nqn;
use e2e::availability::{CONTROL_NODE, ENGINE_NODE, NODES, Options, Testbed, VOLUME_NQN, storage_address, wait};
use e2e::guest::{Guest, GuestConfig, NO_SIGPIPE, image, scenario};
use e2e::netns::{HOST_PLACE, command_in};
use nix::sched::{CloneFlags, setns};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(600);
const CLIENTS: usize = 4;
/// The number of commits before and after each fault.
const COMMITS_PER_STEP: u64 = 50;

/// Creates a database outside the emulation, and packs it with the server. The argument is the directory of the programs.
/// PostgreSQL refuses to run as root, so a user namespace gives it another name.
const PACK: &str = r#"
    unshare --map-user=65534 sh -ec '
        $0/initdb -D data -U postgres -A trust --no-locale --data-checksums --wal-segsize=1 --no-sync
        $0/pg_ctl -D data -w -t 600 -l log -o "-F -h \"\" -k $PWD" start
        trap "$0/pg_ctl -D data -w -t 600 stop" EXIT
        export PGHOST=$PWD PGUSER=postgres
        $0/pgbench -i
        $0/psql -c "CREATE EXTENSION amcheck" -c "CREATE TABLE commits (client int, n int, PRIMARY KEY (client, n))"' $0
    echo 'host all all all trust' >data/pg_hba.conf
    printf '%s\n' "listen_addresses = '*'" "unix_socket_directories = ''" 'jit = off' 'shared_buffers = 4MB' \
        'checkpoint_timeout = 30s' 'timezone = GMT' 'log_timezone = GMT' >data/postgresql.conf
    tar -chf root.tar data $0/postgres $($0/pg_config --pkglibdir)/amcheck.so $($0/pg_config --sharedir)/timezonesets \
        $(ldd $0/postgres | grep -o '/[^ ]*')"#;

/// The TPC-B transaction, which also stores its number within its client.
const TRANSACTION: &str = r"
\set n :n + 1
\set account random(1, 100000)
\set teller random(1, 10)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :account;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :teller;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = 1;
INSERT INTO pgbench_history (tid, bid, aid, delta) VALUES (:teller, 1, :account, :delta);
INSERT INTO commits VALUES (:client_id, :n);
END;
";

/// Counts the different totals of the four tables. There is one if every transaction is atomic.
const TOTALS: &str = "SELECT count(*) FROM (SELECT sum(abalance) FROM pgbench_accounts UNION SELECT sum(tbalance) FROM \
    pgbench_tellers UNION SELECT sum(bbalance) FROM pgbench_branches UNION SELECT sum(delta) FROM pgbench_history) AS totals";

/// The installed PostgreSQL, and the files that the test creates for it.
struct Postgres {
    programs: PathBuf,
    directory: tempfile::TempDir,
    /// The network namespace of the guests and the clients.
    namespace: PathBuf,
}

impl Postgres {
    fn new(testbed: &Testbed) -> Self {
        let versions =
            fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is not installed; install Debian's postgresql");
        let programs = versions.map(|version| version.unwrap().path().join("bin")).max().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let output = Command::new("sh").args(["-ec", PACK]).arg(&programs).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        fs::write(directory.path().join("transaction"), TRANSACTION).unwrap();
        Self { programs, directory, namespace: testbed.hosts.net.file(HOST_PLACE) }
    }

    /// Boots a guest that connects to all nodes, runs `mount` to mount the volume, and starts the server.
    fn boot(&self, mount: &str) -> Server {
        image::build(&[]).unwrap();
        let config = GuestConfig { cpus: 1, use_tsc: true, boot_timeout: TIMEOUT, ..GuestConfig::default() };
        let boot = || {
            setns(File::open(&self.namespace).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            Guest::boot(config.drive(self.directory.path().join("root.tar"))).unwrap()
        };
        let server = Server(std::thread::scope(|scope| scope.spawn(boot).join()).unwrap());
        let forward = json!({"command-line": "hostfwd_add tcp:127.0.0.1:5432-:5432"});
        assert_eq!(server.0.qmp("human-monitor-command", forward).unwrap(), "");
        let addresses = NODES.map(|node| storage_address(node).ip().to_string()).join(" ");
        let host = host_nqn(0);
        let programs = self.programs.display();
        let script = format!(
            "set -e; {NO_SIGPIPE}
            tar -C / -xf /dev/vda; modprobe -a nvme-tcp crc32c_generic ext4
            for address in {addresses}; do
                until nvme connect -t tcp -a $address -s 4420 -n {VOLUME_NQN} -q {host} -l -1 -c 1 -k 5; do sleep 1; done
            done
            until [ -b /dev/nvme0n1 ]; do sleep 1; done
            {mount}
            echo postgres:x:1000:1000::/:/bin/sh >>/etc/passwd; chmod 1777 /dev/shm
            setsid su postgres -c '{programs}/postgres -D /mnt/data' >/postgres.log 2>&1 &
            until grep -q 'ready to accept' /postgres.log; do kill -0 $!; sleep 1; done"
        );
        server.0.check(&script, TIMEOUT).unwrap();
        server
    }

    /// Prepares a command that connects to the server.
    fn command(&self, program: &Path) -> Command {
        let mut command = command_in(Some(&self.namespace), program);
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres")]).current_dir(&self.directory);
        command
    }

    #[track_caller]
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let mut command = self.command("timeout".as_ref());
        command.arg(TIMEOUT.as_secs().to_string()).arg(self.programs.join(program));
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn number(&self, query: &str) -> u64 {
        self.run("psql", &["-Atc", query]).parse().unwrap()
    }

    fn wait_for_commits(&self) {
        let commits = || self.number("SELECT count(*) FROM commits");
        let before = commits();
        wait("commits", commits, |now| *now >= before + COMMITS_PER_STEP).unwrap();
    }
}

/// A guest with a running server. Dropping it cuts the guest's power.
struct Server(Guest);

impl Server {
    fn assert_no_errors(&self) {
        scenario::no_io_errors(&self.0).unwrap();
        assert_eq!(self.0.check("grep -E 'PANIC|FATAL|ERROR|WARNING' /postgres.log || true", TIMEOUT).unwrap(), "");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.0.check("tail -n 30 /postgres.log; dmesg | tail -n 60", Duration::from_secs(60));
            eprintln!("{}", logs.unwrap_or_else(|error| format!("{error:#}")));
        }
    }
}

/// Counts the acknowledged commits of each client in the transaction log of `pgbench`.
fn acknowledged(log: &Path) -> BTreeMap<u64, u64> {
    let mut commits = BTreeMap::new();
    for line in fs::read_to_string(log).unwrap().lines() {
        *commits.entry(line.split(' ').next().unwrap().parse().unwrap()).or_default() += 1;
    }
    commits
}

#[test]
#[ignore = "needs PostgreSQL and QEMU"]
fn pgbench_loses_no_commit_through_partitions_moves_and_failovers() {
    let testbed = Testbed::start(Options::default()).unwrap();
    // The same node fails several times, and its replica need not wait longer each time.
    testbed.run("setting set hold-back-max-seconds 0").unwrap();
    let postgres = Postgres::new(&testbed);
    let server = postgres.boot(
        "mkfs.ext4 -q /dev/nvme0n1; mount -t ext4 /dev/nvme0n1 /mnt; cp -a /data /mnt; chown -R 1000 /mnt/data; sync",
    );
    let load =
        format!("--no-vacuum --file=transaction --define=n=0 --client={CLIENTS} --time=7200 --protocol=prepared --log");
    let mut pgbench = postgres
        .command(&postgres.programs.join("pgbench"))
        .args(load.split(' '))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    postgres.wait_for_commits();
    let move_to = |node: u32| {
        // If the last failover chose that node, a detour keeps the move in the test.
        let detour = (testbed.wait_healthy().unwrap() == node).then_some(CONTROL_NODE);
        for node in detour.into_iter().chain([node]) {
            testbed.run(&format!("volume move data --node node-{node} --timeout 180")).unwrap();
            postgres.wait_for_commits();
        }
    };

    // The guest still reaches the old engine during this failover.
    testbed.set_partitioned(ENGINE_NODE, true).unwrap();
    testbed.wait_in_sync(2).unwrap();
    postgres.wait_for_commits();
    testbed.set_partitioned(ENGINE_NODE, false).unwrap();

    move_to(3);
    testbed.set_storage_link(3, false).unwrap();
    testbed.wait_in_sync(2).unwrap();
    postgres.wait_for_commits();
    testbed.set_storage_link(3, true).unwrap();

    move_to(ENGINE_NODE);
    let before = testbed.membership().unwrap();
    testbed.power_off(CONTROL_NODE).unwrap();
    postgres.wait_for_commits();
    testbed.power_on(CONTROL_NODE).unwrap();
    testbed.wait_changed(before).unwrap();

    move_to(3);
    testbed.power_off(3).unwrap();
    postgres.wait_for_commits();
    testbed.power_on(3).unwrap();
    testbed.wait_healthy().unwrap();

    server.assert_no_errors();
    assert_eq!(
        postgres.number("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'"),
        CLIENTS as u64
    );
    drop(server);
    // The clients lose their connections, and `pgbench` completes its log.
    pgbench.wait().unwrap();
    let commits = acknowledged(&postgres.directory.path().join(format!("pgbench_log.{}", pgbench.id())));
    println!("acknowledged commits by client: {commits:?}");
    assert_eq!(commits.len(), CLIENTS);

    let server = postgres.boot("rm -r /data; mount -t ext4 /dev/nvme0n1 /mnt; rm /mnt/data/postmaster.pid");
    server.0.check("grep 'automatic recovery in progress' /postgres.log", TIMEOUT).unwrap();
    for (client, count) in commits {
        let rows = |condition| {
            postgres.number(&format!("SELECT count(*) FROM commits WHERE client = {client} AND {condition}"))
        };
        assert_eq!(rows(format!("n <= {count}")), count, "client {client} has lost commits");
        // The commit that was in flight may have succeeded.
        assert!(rows(format!("n > {count}")) <= 1, "the log of client {client} is incomplete");
    }
    assert_eq!(postgres.number(TOTALS), 1);
    assert_eq!(postgres.run("pg_amcheck", &["--heapallindexed", "--parent-check", "postgres"]), "");
    server.assert_no_errors();
}
