//! Which steps of a handshake let a client keep its seat.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::yield_now;

use super::authority::Authority;
use crate::accept::accept;
use crate::machine::SendBuf;
use crate::tls::accepted::shake_accepted;

/// A client begins its hello, a silent client takes the other seat, and the first client sends all but `unsent_bytes`
/// of its hello. Returns whether it keeps its seat when a third client connects.
async fn keeps_its_seat(unsent_bytes: usize) -> bool {
    let (authority, mut hello) = (Authority::new(), SendBuf::new());
    let config = Arc::clone(&authority.node("a").loaded().clients);
    let mut records = authority.client().records();
    records.receive(&[], &mut Vec::new(), |_| {}).unwrap();
    records.take_control(&mut hello);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let ((seat, mut seated), (evict, mut evicted)) = (unbounded_channel(), unbounded_channel());
    // Without patience, only the order of the events decides.
    tokio::spawn(accept(
        listener,
        (2, 0),
        || false,
        move |from| _ = evict.send(from),
        move |stream, _, taken| {
            _ = seat.send((stream, taken));
            pending()
        },
    ));
    let mut client = TcpStream::connect(address).await.unwrap();
    let (stream, seat) = seated.recv().await.unwrap();
    let unread = stream.into_std().unwrap();
    let mut stream = TcpStream::from_std(unread.try_clone().unwrap()).unwrap();
    let mut shaken = pin!(shake_accepted(&mut stream, config, usize::MAX, &seat));
    let until_unread = async |is_any| {
        while unread.peek(&mut [0]).is_ok() != is_any {
            yield_now().await;
        }
    };
    let mut others = Vec::new();
    for piece in [&hello[..1], &hello[1..hello.len() - unsent_bytes]] {
        client.write_all(piece).await.unwrap();
        until_unread(true).await;
        tokio::select! {
            _ = &mut shaken => panic!("the handshake has ended"),
            () = until_unread(false) => {}
        }
        others.push((TcpStream::connect(address).await.unwrap(), seated.recv().await));
    }
    evicted.recv().await.unwrap() != client.local_addr().unwrap()
}

#[tokio::test]
async fn only_a_whole_flight_of_a_handshake_counts_as_progress() {
    assert!(keeps_its_seat(0).await, "a whole flight");
    assert!(!keeps_its_seat(1).await, "part of a flight");
}
