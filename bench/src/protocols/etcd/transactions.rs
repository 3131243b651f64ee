//! etcd's transactions over several keys, one call at a time.

use std::io;

use forebay_net::machine::SendBuf;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Etcd, TXN, answer_of, messages};
use crate::protocols::grpc::GrpcConnection;

/// A connection to the leader.
#[derive(Debug)]
pub(crate) struct Transactions {
    stream: TcpStream,
    grpc: GrpcConnection,
}

impl Transactions {
    pub(crate) async fn connect(etcd: &Etcd) -> io::Result<Transactions> {
        let stream = TcpStream::connect(etcd.addresses[0]).await?;
        stream.set_nodelay(true)?;
        Ok(Transactions { stream, grpc: GrpcConnection::new(&etcd.authority) })
    }

    /// The values of these keys, as of one revision.
    pub(crate) async fn get(&mut self, keys: &[String]) -> io::Result<Vec<Option<Vec<u8>>>> {
        let response = self.call(&messages::get_all(keys)).await?;
        messages::txn_values(&response).map_err(io::Error::other)
    }

    /// Writes the new values if all keys still have the old ones, and returns whether they had.
    pub(crate) async fn swap(&mut self, swaps: &[Swap]) -> io::Result<bool> {
        let response = self.call(&messages::swap_all(swaps)).await?;
        messages::txn_succeeded(&response).map_err(io::Error::other)
    }

    async fn call(&mut self, message: &[u8]) -> io::Result<Vec<u8>> {
        let (mut out, mut answer, mut piece) = (SendBuf::new(), None, [0; 4096]);
        self.grpc.call(TXN, message, 0, &mut out);
        loop {
            self.stream.write_all(&out).await?;
            out.clear();
            if let Some(answer) = answer {
                return answer;
            }
            let read = self.stream.read(&mut piece).await?;
            answer = answer_of(&mut self.grpc, &piece[..read], &mut out)?;
        }
    }
}

/// A conditional write of one key.
#[derive(Debug)]
pub(crate) struct Swap {
    pub(crate) key: String,
    /// None if the key must not exist.
    pub(crate) old: Option<Vec<u8>>,
    pub(crate) new: Vec<u8>,
}
