//! Helpers for backing image tests: a directory of image files, and an HTTP server on loopback that serves it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

/// The directory and its server.
///
/// For a file whose name begins with `stalling`, the server sends half of the data and then waits for the client to
/// disconnect. A client can therefore obtain such a file only by resuming its download. For a file whose name begins
/// with `redirect`, the server redirects to the URL in the file.
#[derive(Debug)]
pub struct ImageFiles {
    directory: TempDir,
    address: SocketAddr,
}

impl ImageFiles {
    /// Serves an empty directory until the process exits.
    ///
    /// # Errors
    /// The directory or the socket cannot be created.
    pub fn serve() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let root = directory.path().to_owned();
        let address = listener.local_addr()?;
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let root = root.clone();
                std::thread::spawn(move || respond(&stream, &root));
            }
        });
        Ok(Self { directory, address })
    }

    /// Returns the address of the server.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the path of a file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the URL of a file.
    pub fn url(&self, name: &str) -> String {
        format!("http://{}/{name}", self.address)
    }

    /// Runs a shell script in the directory.
    ///
    /// # Errors
    /// A command of the script fails.
    pub fn shell(&self, script: &str) -> Result<()> {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output()?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(())
    }

    /// Creates the raw image `disk`, whose only partition holds the file `partition`. The partition starts at sector 63,
    /// so it is not aligned to 4 KiB.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn make_partitioned_disk(&self) -> Result<()> {
        let partition = fs::read(self.path("partition"))?;
        let mut disk = vec![0; 63 * 512];
        disk[450] = 0x83;
        disk[454] = 63;
        disk[510] = 0x55;
        disk[511] = 0xaa;
        disk[458..462].copy_from_slice(&u32::try_from(partition.len() / 512)?.to_le_bytes());
        Ok(fs::write(self.path("disk"), [disk, partition].concat())?)
    }
}

fn respond(mut stream: &TcpStream, root: &Path) -> Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let request: Vec<String> = lines.take_while(|line| !line.is_empty()).map(|line| line.to_lowercase()).collect();
    let name = request.first().and_then(|line| line.split([' ', '/']).nth(2)).context("the request has no path")?;
    let Ok(data) = fs::read(root.join(name)) else {
        return Ok(stream.write_all(b"HTTP/1.1 404 Not Found\r\n\r\n")?);
    };
    if name.starts_with("redirect") {
        let location = String::from_utf8(data)?;
        return Ok(write!(stream, "HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n")?);
    }
    let range = request.iter().find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-'));
    let start = range.unwrap_or("0").parse::<usize>()?;
    let size = data.len();
    let status = match start {
        0 => "200 OK".to_owned(),
        _ if start >= size => return Ok(stream.write_all(b"HTTP/1.1 416 Range Not Satisfiable\r\n\r\n")?),
        _ => format!("206 Partial Content\r\nContent-Range: bytes {start}-{}/{size}", size - 1),
    };
    write!(stream, "HTTP/1.1 {status}\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n", size - start)?;
    let end = if name.starts_with("stalling") && start == 0 { size / 2 } else { size };
    stream.write_all(&data[start..end])?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(())
}
