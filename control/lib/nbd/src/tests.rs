//! Runs the client against the server. The end-to-end tests run each of them against another implementation.

#![allow(clippy::unwrap_used)]

use std::io::{self, ErrorKind};
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    CHUNK_DATA, CHUNK_DONE, CHUNK_HOLE, Client, OPTION_MAGIC, REQUEST_BYTES_MAX, SERVER_MAGIC, STRUCTURED_REPLY_MAGIC,
    fields, serve,
};

const EXTENT: u64 = 1 << 20;
const SIZE: u64 = 6000 * EXTENT;
const BAD: u64 = 1 << 20;
const STUCK: u64 = 2 << 20;

struct Pattern;

fn pattern(offset: u64, length: u64) -> Bytes {
    (offset..offset + length).map(|byte| (byte % 251) as u8).collect()
}

#[async_trait]
impl crate::Source for Pattern {
    fn size(&self) -> u64 {
        SIZE
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        match offset {
            BAD => Err(io::Error::other("bad block")),
            STUCK => std::future::pending().await,
            _ => Ok(pattern(offset, buffer.len() as u64).into()),
        }
    }

    async fn extents(&self, _: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let indices = (0..SIZE / EXTENT).filter(|index| !index.is_multiple_of(3));
        Ok(Some(indices.map(|index| index * EXTENT..(index + 1) * EXTENT).collect()))
    }
}

async fn connect() -> Client {
    let (near, far) = tokio::io::duplex(1000);
    tokio::spawn(serve(far, &Pattern));
    Client::start(near, "any").await.unwrap()
}

#[tokio::test]
async fn concurrent_reads_get_their_own_data() {
    let client = connect().await;
    assert_eq!(client.size(), SIZE);
    for (index, data) in (0..).zip(join_all((0..100).map(|index| client.read(index * 777, vec![0; 3000]))).await) {
        assert_eq!(data.unwrap(), pattern(index * 777, 3000));
    }
}

#[tokio::test]
async fn a_failed_request_leaves_the_connection_usable() {
    let client = connect().await;
    assert_eq!(client.read(BAD, vec![0; 1]).await.unwrap_err().raw_os_error(), Some(5));
    for (offset, length) in [(SIZE - 1, 2), (u64::MAX, 1)] {
        assert_eq!(client.read(offset, vec![0; length]).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    let too_long = vec![0; REQUEST_BYTES_MAX as usize + 1];
    assert_eq!(client.write(0, too_long.into()).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(client.write(0, pattern(0, 5000)).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(client.write_zeroes(0, 512).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(client.read(SIZE - 1, vec![0; 1]).await.unwrap(), pattern(SIZE - 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_closes_the_connection() {
    let client = connect().await;
    assert_eq!(client.read(STUCK, vec![0; 1]).await.unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(client.read(0, vec![0; 1]).await.unwrap_err().kind(), ErrorKind::ConnectionAborted);
}

#[tokio::test]
async fn allocated_extents_are_merged_across_replies() {
    let (near, far) = tokio::io::duplex(1000);
    tokio::spawn(serve(far, &Pattern));
    let expected: Vec<_> = (0..2000).map(|index| (3 * index + 1) * EXTENT..(3 * index + 3) * EXTENT).collect();
    let client = Client::start_with_allocation(near, "any", 1).await.unwrap();
    assert_eq!(crate::Source::extents(&client, None).await.unwrap(), Some(expected));
    assert_eq!(client.read(BAD, vec![0; 1]).await.unwrap_err().raw_os_error(), Some(5));
    assert_eq!(client.read(7, vec![0; 200_000]).await.unwrap(), pattern(7, 200_000));
}

#[tokio::test]
async fn the_chunks_of_a_reply_must_cover_the_read_exactly() {
    for (hole, expected) in [(12_u64, Some(vec![7_u8, 7, 0, 0])), (11, None), (13, None), (8, None)] {
        let (near, mut far) = tokio::io::duplex(1000);
        far.write_all(&fields!(SERVER_MAGIC, OPTION_MAGIC, 3_u16, SIZE, 0_u16)).await.unwrap();
        let client = Client::start(near, "").await.unwrap();
        let reply = async {
            let mut handshake_and_request = [0_u8; 20 + 28];
            far.read_exact(&mut handshake_and_request).await.unwrap();
            let first = fields!(STRUCTURED_REPLY_MAGIC, 0_u16, CHUNK_HOLE, 0_u64, 12_u32, hole, 2_u32);
            let last = fields!(STRUCTURED_REPLY_MAGIC, CHUNK_DONE, CHUNK_DATA, 0_u64, 10_u32, 10_u64, 0x0707_u16);
            far.write_all(&[first, last].concat()).await.unwrap();
        };
        let (read, ()) = tokio::join!(client.read(10, vec![1; 4]), reply);
        assert_eq!(read.ok(), expected);
    }
}
