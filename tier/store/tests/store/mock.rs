//! Servers on the loopback interface: a scripted one, and MinIO.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use millrace_io::StoreAction;
use millrace_store::{Client, URL};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// An HTTP server that records its requests.
pub(crate) struct Mock {
    pub url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `respond` maps a whole request to the status with any headers, and the body.
    pub(crate) fn start(
        mut respond: impl FnMut(&str) -> (&'static str, String) + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let recorded = Arc::clone(&requests);

        std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                let mut stream = BufReader::new(listener.accept()?.0);
                let mut request = String::new();
                // The head ends with a line of only CR and LF.
                while stream.read_line(&mut request)? > 2 {}
                if request.starts_with("CONNECT ") {
                    // As a proxy, the server itself responds to the request in the tunnel.
                    stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
                    while stream.read_line(&mut request)? > 2 {}
                }

                let length = request
                    .lines()
                    .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                stream.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request)?;

                let (status, body) = respond(&request);
                recorded.lock().expect("no thread has panicked").push(request);
                let length = body.len();
                // The client may reject the head of a response and close the connection.
                let _ = write!(
                    stream.get_mut(),
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                );
            }
        });

        Self { url, requests }
    }

    pub(crate) fn last_request(&self) -> String {
        self.requests.lock().expect("no thread has panicked").last().cloned().unwrap_or_default()
    }
}

/// A MinIO process with the bucket `bucket` and a certificate of a private authority.
pub(crate) struct Minio {
    child: Child,
    port: u16,
    root: tempfile::TempDir,
}

impl Minio {
    pub(crate) fn start() -> Self {
        let minio = Self::spawn().expect("MinIO starts; see .ci/tool");
        let store = minio.open(&[]);
        wait_until(|| crate::call(&store, "a/", StoreAction::List(None)).is_ok());
        minio
    }

    fn spawn() -> Result<Self, Box<dyn std::error::Error>> {
        let program = Command::new(format!("{ROOT}/.ci/tool")).arg("minio").output()?.stdout;
        let root = tempfile::tempdir()?;
        let port = reserve_port()?;

        let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        std::fs::create_dir_all(root.path().join("data/bucket"))?;
        std::fs::write(root.path().join("public.crt"), signed.cert.pem())?;
        std::fs::write(root.path().join("private.key"), signed.signing_key.serialize_pem())?;

        let child = Command::new(String::from_utf8(program)?.trim())
            .args(["server", "data", "--certs-dir", ".", "--address", &format!("127.0.0.1:{port}")])
            .envs([("MINIO_ROOT_USER", "test"), ("MINIO_ROOT_PASSWORD", "testtest")])
            .envs(
                ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"]
                    .map(|name| (name, "off")),
            )
            .current_dir(&root)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Self { child, port, root })
    }

    pub(crate) fn open(&self, overrides: &[(&str, &str)]) -> Client {
        let endpoint = format!("https://127.0.0.1:{}", self.port);
        let authority = self.root.path().join("public.crt").display().to_string();
        let values = [
            (URL, "s3://bucket/a/b=c"),
            ("AWS_ENDPOINT_URL", &endpoint),
            ("AWS_CA_BUNDLE", &authority),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "testtest"),
        ];
        crate::open(&[overrides, &values].concat()).expect("the settings are valid")
    }
}

/// Returns a loopback port for a server that is about to start.
fn reserve_port() -> std::io::Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;

    // The side that closes first stays in TIME_WAIT. For that minute, the kernel assigns the port to
    // no other socket, but a server that names it can listen on it.
    let _client = TcpStream::connect(address)?;
    drop(listener.accept()?);
    Ok(address.port())
}

impl Drop for Minio {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_mins(1), "the condition never holds");
        std::thread::sleep(Duration::from_millis(100));
    }
}
