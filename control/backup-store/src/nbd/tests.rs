//! Runs the client against the server. The end-to-end tests run each of them against another implementation.

#![allow(clippy::unwrap_used)]

use std::io::{self, ErrorKind};
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;

use super::{Client, REQUEST_BYTES_MAX, serve};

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
    assert_eq!(super::allocation::list(near, "any").await.unwrap(), expected);
}
