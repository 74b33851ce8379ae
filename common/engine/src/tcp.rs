//! Opens a TCP connection with the options that all our sockets have.

use std::io;
use std::net::SocketAddr;

use common_server::listener::prepare;
use tokio::net::TcpStream;

pub(crate) async fn connect_tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    prepare(&stream)?;
    Ok(stream)
}
