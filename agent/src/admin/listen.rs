//! Binds the admin API's Unix or TCP socket, and accepts connections on it.

use std::net::SocketAddr;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _,
};
use std::os::unix::net as unix;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, fs, io};

use etcdr_node::TlsFilesError;
use etcdr_schemas::config::AdminConfig;
use etcdr_schemas::{file_watch, key_text};
use futures_util::stream::{self, Stream};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::Connected;

use super::Error;

/// A bound admin API socket. Dropping the listener removes the file of a Unix socket.
#[derive(Debug)]
pub struct Listener {
    address: String,
    pub(super) socket: ListeningSocket,
}

#[derive(Debug)]
pub(super) enum ListeningSocket {
    Unix { listener: UnixListener, path: PathBuf, inode: u64 },
    Tcp { listener: TcpListener, certificates: Arc<ReloadingTlsConfig> },
}

impl Listener {
    /// Binds the configured address, or returns `None` if the admin API is disabled. Must be called
    /// within a Tokio runtime.
    ///
    /// # Errors
    /// - [`Error::Address`] if the address is invalid, or if TCP is used without all three TLS
    ///   files.
    /// - [`Error::InUse`] if another agent is listening on the socket.
    /// - [`Error::File`] or [`Error::Listen`] if a file cannot be used or the socket cannot be
    ///   bound.
    pub fn bind(config: &AdminConfig) -> Result<Option<Self>, Error> {
        let address = config.listen.clone();
        let socket = match address.strip_prefix("unix://") {
            _ if address.is_empty() => return Ok(None),
            Some(path) => bind_unix(Path::new(path), &address)?,
            None => bind_tcp(config, &address)?,
        };

        let address = match &socket {
            ListeningSocket::Unix { .. } => address,
            ListeningSocket::Tcp { listener, .. } => {
                listener.local_addr().map_or(address, |socket_address| socket_address.to_string())
            }
        };
        Ok(Some(Self { address, socket }))
    }

    /// Returns the bound address: `unix:///path`, or a host and port.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let ListeningSocket::Unix { path, inode, .. } = &self.socket
            && fs::symlink_metadata(path).is_ok_and(|metadata| metadata.ino() == *inode)
        {
            // A failure cannot be reported here. The next agent detects and replaces a stale
            // socket.
            let _ = fs::remove_file(path);
        }
    }
}

fn bind_unix(path: &Path, address: &str) -> Result<ListeningSocket, Error> {
    let file_error = |source: io::Error| Error::File { path: path.to_owned(), source };
    if !path.is_absolute() {
        let reason = "the path must be absolute".to_owned();
        return Err(Error::Address { address: address.to_owned(), reason });
    }

    check_socket_path(path)?;
    let parent = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(parent).map_err(file_error)?;

    // Create the socket in a private directory, and move it into place only after setting its mode.
    // Otherwise, another user could connect in between.
    let private_dir = parent.join(format!(".e{}", std::process::id()));
    let _ = fs::remove_dir_all(&private_dir);
    fs::DirBuilder::new().mode(0o700).create(&private_dir).map_err(file_error)?;
    let bound = bind_socket_privately(&private_dir, path);
    let _ = fs::remove_dir_all(&private_dir);
    let (listener, inode) = bound.map_err(file_error)?;
    Ok(ListeningSocket::Unix { listener, path: path.to_owned(), inode })
}

/// Binds a socket in `private_dir`, sets its mode to 0600, and moves it to `path`. Returns the
/// listener and the socket's inode number.
fn bind_socket_privately(private_dir: &Path, path: &Path) -> io::Result<(UnixListener, u64)> {
    let temp_path = private_dir.join("s");
    let listener = unix::UnixListener::bind(&temp_path)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o600))?;
    let inode = fs::symlink_metadata(&temp_path)?.ino();
    fs::rename(&temp_path, path)?;
    Ok((UnixListener::from_std(listener)?, inode))
}

/// Checks that `path` does not exist or is a stale socket, which is safe to replace.
fn check_socket_path(path: &Path) -> Result<(), Error> {
    let file_error = |source: io::Error| Error::File { path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => Err(file_error(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the path exists and is not a socket",
        ))),
        Ok(_) => match unix::UnixStream::connect(path) {
            Ok(_) => Err(Error::InUse { path: path.to_owned() }),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            Err(error) => Err(file_error(error)),
        },
    }
}

fn bind_tcp(config: &AdminConfig, address: &str) -> Result<ListeningSocket, Error> {
    let address_error =
        |reason: &str| Error::Address { address: address.to_owned(), reason: reason.to_owned() };
    let (Some(cacert), Some(cert), Some(key)) = (&config.cacert, &config.cert, &config.key) else {
        return Err(address_error(
            "listening on TCP requires mutual TLS, so cacert, cert and key must be set",
        ));
    };

    let socket_address: SocketAddr =
        address.parse().map_err(|_| address_error("expected an IP address and port"))?;
    let certificates = ReloadingTlsConfig::load([cacert, cert, key].map(PathBuf::from), address)?;

    let listen_error =
        |error: io::Error| Error::Listen { address: address.to_owned(), reason: error.to_string() };
    let listener = std::net::TcpListener::bind(socket_address).map_err(listen_error)?;
    listener.set_nonblocking(true).map_err(listen_error)?;
    let listener = TcpListener::from_std(listener).map_err(listen_error)?;
    Ok(ListeningSocket::Tcp { listener, certificates: Arc::new(certificates) })
}

// Accepting connections.

/// The maximum number of concurrent connections. Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 32;
/// The delay after a failed `accept`, which usually means that the process is out of file
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

trait DuplexStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> DuplexStream for S {}

/// An established connection, which counts toward [`MAX_CONNECTIONS`] until it is dropped.
pub(super) struct Connection {
    stream: Box<dyn DuplexStream>,
    _permit: OwnedSemaphorePermit,
}

/// Returns a stream of connections that are ready for calls. TLS handshakes run concurrently, so a
/// slow client does not block the others.
pub(super) fn incoming_connections(
    listener: &Listener,
) -> impl Stream<Item = io::Result<Connection>> + Send + '_ {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    stream::unfold((permits, JoinSet::new()), move |(permits, mut handshakes)| async move {
        loop {
            tokio::select! {
                Some(result) = handshakes.join_next() => {
                    if let Ok(Some(connection)) = result {
                        return Some((Ok(connection), (permits, handshakes)));
                    }
                }
                accepted = accept(listener, &permits) => match accepted {
                    Ok(socket) => drop(handshakes.spawn(perform_tls_handshake(socket))),
                    Err(error) => {
                        tracing::debug!("cannot accept an admin API connection: {error}");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        }
    })
}

/// An accepted socket before its TLS handshake, with its connection permit.
enum AcceptedSocket {
    Unix(UnixStream, OwnedSemaphorePermit),
    Tcp(TcpStream, OwnedSemaphorePermit, Arc<ReloadingTlsConfig>),
}

async fn accept(listener: &Listener, permits: &Arc<Semaphore>) -> io::Result<AcceptedSocket> {
    let permit = Arc::clone(permits).acquire_owned().await.map_err(io::Error::other)?;
    Ok(match &listener.socket {
        ListeningSocket::Unix { listener, .. } => {
            AcceptedSocket::Unix(listener.accept().await?.0, permit)
        }
        ListeningSocket::Tcp { listener, certificates } => {
            AcceptedSocket::Tcp(listener.accept().await?.0, permit, Arc::clone(certificates))
        }
    })
}

/// Performs the TLS handshake on a TCP socket. A Unix socket needs none. Returns `None` if the
/// client does not present a trusted certificate in time.
async fn perform_tls_handshake(accepted: AcceptedSocket) -> Option<Connection> {
    let (socket, permit, certificates) = match accepted {
        AcceptedSocket::Unix(stream, permit) => {
            return Some(Connection { stream: Box::new(stream), _permit: permit });
        }
        AcceptedSocket::Tcp(socket, permit, certificates) => (socket, permit, certificates),
    };

    let tls_handshake = async {
        let config = spawn_blocking(move || certificates.current()).await?;
        TlsAcceptor::from(config).accept(socket).await
    };
    let refused = match timeout(HANDSHAKE_TIMEOUT, tls_handshake).await {
        Ok(Ok(stream)) => return Some(Connection { stream: Box::new(stream), _permit: permit }),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("TLS handshake timed out after {} s", HANDSHAKE_TIMEOUT.as_secs()),
    };
    tracing::debug!(refused, "rejected an admin API connection");
    None
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) -> Self::ConnectInfo {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

// Loading and reloading the TLS certificates.

/// The maximum size of a PEM file.
const MAX_PEM_BYTES: u64 = 1 << 20;

/// The TLS configuration of the admin API, which follows changes to the certificate files.
///
/// The files are read again for each connection, because certificates are renewed while the agent
/// runs. A client certificate is always required, regardless of the files' contents.
pub(super) struct ReloadingTlsConfig {
    /// The paths of the CA certificate, the server certificate and the private key.
    pem_paths: [PathBuf; 3],
    loaded: Mutex<LoadedTlsConfig>,
}

/// The most recent valid TLS configuration.
struct LoadedTlsConfig {
    /// The contents of the files from which `config` was built.
    pem_contents: [Vec<u8>; 3],
    config: Arc<ServerConfig>,
    /// The reason why the current files are unusable, which is kept so that it is logged only once.
    last_error: Option<String>,
}

impl fmt::Debug for ReloadingTlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit `loaded`, which contains the private key.
        f.debug_struct("Certificates").field("files", &self.pem_paths).finish_non_exhaustive()
    }
}

impl ReloadingTlsConfig {
    /// Loads the CA certificate, the server certificate and the private key, in that order.
    ///
    /// # Errors
    /// Returns [`Error::File`] if a file cannot be read, or [`Error::Listen`] if the files do not
    /// form a valid TLS configuration.
    pub(super) fn load(pem_paths: [PathBuf; 3], address: &str) -> Result<Self, Error> {
        let pem_contents = read_pem_files(&pem_paths)?;
        let config = build_tls_server_config(&pem_contents).map_err(|error| Error::Listen {
            address: address.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Self {
            pem_paths,
            loaded: Mutex::new(LoadedTlsConfig { pem_contents, config, last_error: None }),
        })
    }

    /// Reads the files and returns the current TLS configuration. Returns the previous
    /// configuration if the files are unusable, for example during a renewal. This function blocks.
    pub(super) fn current(&self) -> Arc<ServerConfig> {
        let contents = read_pem_files(&self.pem_paths).map_err(|error| error.to_string());
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        match contents.and_then(|contents| {
            loaded.rebuild_if_changed(contents).map_err(|error| error.to_string())
        }) {
            Ok(()) => loaded.last_error = None,
            Err(reason) if loaded.last_error.as_ref() == Some(&reason) => {}
            Err(reason) => {
                tracing::warn!(
                    reason,
                    "cannot reload the admin API certificates; keeping the previous ones"
                );
                loaded.last_error = Some(reason);
            }
        }
        Arc::clone(&loaded.config)
    }
}

impl LoadedTlsConfig {
    /// Rebuilds the TLS configuration if the files' contents have changed.
    fn rebuild_if_changed(&mut self, contents: [Vec<u8>; 3]) -> Result<(), TlsFilesError> {
        if contents != self.pem_contents {
            self.config = build_tls_server_config(&contents)?;
            self.pem_contents = contents;
            tracing::info!("reloaded the admin API certificates");
        }
        Ok(())
    }
}

/// Builds a TLS configuration that accepts only clients with a certificate signed by the CA.
fn build_tls_server_config(
    [ca_cert, cert, key]: &[Vec<u8>; 3],
) -> Result<Arc<ServerConfig>, TlsFilesError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client_verifier =
        etcdr_node::client_cert_verifier(parse_certificates(ca_cert)?, &provider)?;
    let key = etcdr_node::private_key(key)?;

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(parse_certificates(cert)?, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsFilesError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    Ok(certificates?)
}

fn read_pem_files([ca_cert, cert, key]: &[PathBuf; 3]) -> Result<[Vec<u8>; 3], Error> {
    Ok([read_pem_file(ca_cert)?, read_pem_file(cert)?, read_pem_file(key)?])
}

/// Reads a PEM file. Fails if the file exceeds [`MAX_PEM_BYTES`] or contains no PEM header.
pub(super) fn read_pem_file(path: &Path) -> Result<Vec<u8>, Error> {
    let check = |bytes: Vec<u8>| {
        let pem = key_text::key(&bytes);
        let is_pem = bytes.len() as u64 <= MAX_PEM_BYTES && pem.contains("-----BEGIN ");
        is_pem
            .then(|| pem.into_bytes())
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "not a PEM file"))
    };
    let read = file_watch::read(path, MAX_PEM_BYTES + 1).and_then(check);
    read.map_err(|source| Error::File { path: path.to_owned(), source })
}
