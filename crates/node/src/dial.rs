//! Opens TCP and Unix socket connections, optionally with TLS.
//!
//! This module performs the TLS handshake itself and records errors on the stream, because the
//! HTTP/2 layer discards the reason that a connection ended. With TLS 1.3, the server checks the
//! client certificate after the client has finished its handshake, so a rejection can arrive while
//! no request is waiting for it.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use rustls::CertificateError::ExpiredContext;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::certificate::Certificate;
use crate::error::TlsFault;
use crate::options::{ConnectOptions, DialTarget};
use crate::tls;

/// A reusable connector for one endpoint.
#[derive(Clone)]
pub(crate) struct EndpointDialer {
    target: DialTarget,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    last_fault: LastTlsFault,
}

/// A shared slot that holds the kind and message of the most recent TLS failure.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastTlsFault(Arc<Mutex<Option<(TlsFault, String)>>>);

impl LastTlsFault {
    /// Removes and returns the recorded failure, if any.
    pub(crate) fn take(&self) -> Option<(TlsFault, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn set(&self, fault: Option<(TlsFault, String)>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }

    fn record(&self, fault: (TlsFault, String)) {
        self.set(Some(fault));
    }
}

/// A bidirectional byte stream over TCP, a Unix socket or TLS.
pub(crate) trait TransportStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> TransportStream for S {}

impl EndpointDialer {
    /// Creates a dialer, which uses TLS if `tls` is set. The server's certificate must be valid for
    /// `server_name`, which defaults to the target's host.
    ///
    /// Returns `None` if that name is not a valid TLS server name.
    pub(crate) fn new(
        target: DialTarget,
        tls: Option<Arc<ClientConfig>>,
        server_name: Option<&str>,
    ) -> Option<Self> {
        let tls = match tls {
            None => None,
            Some(config) => {
                let name = server_name.unwrap_or(target.host());
                let name = ServerName::try_from(name.to_owned()).ok()?;
                Some((TlsConnector::from(config), name))
            }
        };
        Some(Self { target, tls, last_fault: LastTlsFault::default() })
    }

    /// Returns a handle to the slot in which this dialer records TLS failures.
    pub(crate) fn last_fault(&self) -> LastTlsFault {
        self.last_fault.clone()
    }

    /// Opens a connection, and performs the TLS handshake if TLS is configured.
    pub(crate) async fn dial(self) -> io::Result<TokioIo<Box<dyn TransportStream>>> {
        self.last_fault.set(None);

        let stream = self.open_socket().await?;
        let Some((connector, name)) = self.tls else { return Ok(TokioIo::new(stream)) };
        let stream = connector.connect(name, stream).await.inspect_err(|error| {
            self.last_fault.record(tls::classify_handshake_error(error));
        })?;
        Ok(TokioIo::new(Box::new(TlsFaultRecorder {
            stream,
            last_fault: self.last_fault,
            write_error: None,
        })))
    }

    async fn open_socket(&self) -> io::Result<Box<dyn TransportStream>> {
        let stream: Box<dyn TransportStream> = match &self.target.unix_socket_path {
            Some(path) => Box::new(UnixStream::connect(path).await?),
            None => {
                let stream = TcpStream::connect((self.target.host(), self.target.port())).await?;
                // Requests are small and wait for a response, so batching would only add latency.
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        };
        Ok(stream)
    }

    async fn read_certificate_expiry(self) -> Option<i64> {
        let socket = self.open_socket().await.ok()?;
        let (connector, name) = self.tls?;
        match connector.connect(name, socket).await {
            Ok(mut stream) => {
                // etcd logs a connection that is reset, so let it close this one.
                let _ = stream.shutdown().await;
                let _ = stream.read(&mut [0; 1]).await;
                Certificate::parse(stream.get_ref().1.peer_certificates()?.first()?)?.not_after()
            }
            Err(error) => match error.get_ref()?.downcast_ref()? {
                rustls::Error::InvalidCertificate(ExpiredContext { not_after, .. }) => {
                    not_after.as_secs().try_into().ok()
                }
                _ => None,
            },
        }
    }
}

/// Returns the expiration time of the certificate that the endpoint presents, in seconds since the
/// Unix epoch. Sends no request.
///
/// Returns `None` without TLS, and if the handshake fails for a reason other than that expiration.
pub async fn server_certificate_expires(options: &ConnectOptions) -> Option<i64> {
    let target = DialTarget::parse(&options.endpoint, options.has_tls_files());
    let target = target.ok().filter(DialTarget::is_tls)?;
    let mut config = Arc::unwrap_or_clone(tls::load_client_config(options).await.ok()?);
    // An HTTP/2 server logs a connection that ends before its preface.
    config.alpn_protocols.clear();

    let dialer = EndpointDialer::new(target, Some(config.into()), options.server_name.as_deref())?;
    tokio::time::timeout(options.command_timeout, dialer.read_certificate_expiry()).await.ok()?
}

/// A TLS stream that records TLS errors, such as an alert from the peer, before returning them.
struct TlsFaultRecorder<S> {
    stream: S,
    last_fault: LastTlsFault,
    /// The error from a failed write, deferred until the remaining input has been read.
    write_error: Option<io::Error>,
}

impl<S: TransportStream> TlsFaultRecorder<S> {
    fn check_write_result<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Poll::Ready(Err(error)) = result else { return result };
        self.write_error = Some(error);
        self.poll_drain_and_fail(cx)
    }

    /// Discards the remaining input, then returns the deferred write error.
    ///
    /// A failed write means that the peer has closed the connection, and the TLS alert with the
    /// reason may still be unread. Reading a closed connection ends quickly.
    fn poll_drain_and_fail<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let mut scratch = [0; 4096];
        loop {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut *self).poll_read(cx, &mut buffer) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {}
                Poll::Ready(_) => break,
            }
        }

        let broken_pipe = || io::ErrorKind::BrokenPipe.into();
        Poll::Ready(Err(self.write_error.take().unwrap_or_else(broken_pipe)))
    }
}

impl<S: TransportStream> AsyncRead for TlsFaultRecorder<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if let Poll::Ready(Err(error)) = &result
            && let Some(fault) = tls::classify_stream_error(error)
        {
            self.last_fault.record(fault);
        }
        result
    }
}

impl<S: TransportStream> AsyncWrite for TlsFaultRecorder<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.write_error.is_some() {
            return self.poll_drain_and_fail(cx);
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_write_result(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_error.is_some() {
            return self.poll_drain_and_fail(cx);
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_write_result(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_error.is_some() {
            return self.poll_drain_and_fail(cx);
        }
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_write_result(cx, closed)
    }
}
