//! For tests in virtual time: connections to engines that use no socket.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::tcp::{UserTimeout, connect_tcp};

pub(crate) type Transport = Either<TcpStream, DuplexStream>;

type Connecting = Pin<Box<dyn Future<Output = io::Result<DuplexStream>> + Send>>;
type Connect = Box<dyn Fn(SocketAddr) -> Connecting>;

thread_local! {
    static CONNECT: RefCell<Option<Connect>> = const { RefCell::new(None) };
}

/// From here on, `connect` opens all of this thread's connections to engines and peers.
pub fn connect_in_memory(connect: impl Fn(SocketAddr) -> Connecting + 'static) {
    CONNECT.set(Some(Box::new(connect)));
}

pub(crate) async fn connect_transport(
    address: SocketAddr,
    user_timeout: UserTimeout,
) -> io::Result<Transport> {
    match CONNECT.with_borrow(|connect| connect.as_ref().map(|connect| connect(address))) {
        Some(connecting) => connecting.await.map(Either::Right),
        None => connect_tcp(address, user_timeout).await.map(Either::Left),
    }
}
