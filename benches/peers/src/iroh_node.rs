//! The iroh-docs node: one document with an entry per pattern, whose content is a blob. Nodes
//! connect over QUIC, without relays or discovery.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use futures::stream::{BoxStream, StreamExt, pending};
use iroh::endpoint::{PortmapperConfig, QuicTransportConfig, presets};
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr};
use iroh_blobs::store::fs::FsStore;
use iroh_blobs::{BlobsProtocol, Hash};
use iroh_docs::actor::SyncHandle;
use iroh_docs::api::Doc;
use iroh_docs::api::protocol::{AddrInfoOptions, ShareMode};
use iroh_docs::engine::{DefaultAuthorStorage, Engine, LiveEvent};
use iroh_docs::protocol::Docs;
use iroh_docs::store::{Query, Store};
use iroh_docs::{AuthorId, DocTicket};
use iroh_gossip::net::Gossip;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::node::Node;
use crate::pattern::{Pattern, Patterns};
use crate::tenants::{Tenants, Update};

pub struct IrohNode {
    runtime: Runtime,
    router: Router,
    blobs: FsStore,
    entries: SyncHandle,
    docs: Docs,
    author: AuthorId,
    doc: Doc,
    events: BoxStream<'static, Result<LiveEvent>>,
    missing: HashSet<Hash>,
    /// One document for each tenant.
    tenants: Vec<Doc>,
}

impl IrohNode {
    pub fn open(folder: &Path) -> Result<Self> {
        let runtime = Runtime::new()?;
        runtime
            .block_on(async {
                // Gossip keeps a stream open for each document, and the default limit is 100.
                let transport = QuicTransportConfig::builder()
                    .max_concurrent_uni_streams(2000_u32.into())
                    .build();
                let endpoint = Endpoint::builder(presets::Minimal)
                    .transport_config(transport)
                    .portmapper_config(PortmapperConfig::Disabled)
                    .clear_ip_transports()
                    .bind_addr("127.0.0.1:0")?
                    .bind()
                    .await?;
                let blobs = FsStore::load(folder).await?;
                let gossip = Gossip::builder().spawn(endpoint.clone());
                // Equivalent to `Docs::persistent`, but keeps access to `flush_store`.
                let engine = Engine::spawn(
                    endpoint.clone(),
                    gossip.clone(),
                    Store::persistent(folder.join("docs.redb"))?,
                    (*blobs).clone(),
                    blobs.downloader(&endpoint),
                    DefaultAuthorStorage::Persistent(folder.join("default-author")),
                    None,
                )
                .await?;
                let entries = engine.sync.clone();
                let docs = Docs::new(engine);
                let router = Router::builder(endpoint)
                    .accept(iroh_blobs::ALPN, BlobsProtocol::new(&blobs, None))
                    .accept(iroh_gossip::ALPN, gossip)
                    .accept(iroh_docs::ALPN, docs.clone())
                    .spawn();
                let (author, doc) = (docs.author_default().await?, docs.create().await?);
                let events = pending().boxed();
                Ok((router, blobs, entries, docs, author, doc, events))
            })
            .map(|(router, blobs, entries, docs, author, doc, events)| Self {
                runtime,
                router,
                blobs,
                entries,
                docs,
                author,
                doc,
                events,
                missing: HashSet::new(),
                tenants: Vec::new(),
            })
    }

    async fn share(&self, doc: &Doc) -> Result<String> {
        let mut ticket = doc.share(ShareMode::Write, AddrInfoOptions::Id).await?;
        let endpoint = self.router.endpoint();
        let addresses = endpoint.bound_sockets().into_iter();
        ticket.nodes =
            vec![addresses.fold(EndpointAddr::new(endpoint.id()), EndpointAddr::with_ip_addr)];
        Ok(ticket.to_string())
    }
}

impl Node for IrohNode {
    /// Adds the blobs concurrently, which is faster than calling `set_bytes` for each in turn.
    fn write(&mut self, batch: Vec<Pattern>) -> Result<()> {
        self.runtime.block_on(async {
            let add = async |pattern: Pattern| {
                let content = postcard::to_vec(&pattern)?;
                let size = content.len() as u64;
                // The tag keeps the blob alive until an entry refers to it.
                let tag = self.blobs.add_bytes(content).temp_tag().await?;
                anyhow::Ok((pattern.id, tag, size))
            };
            for (id, tag, size) in try_join_all(batch.into_iter().map(add)).await? {
                self.doc.set_hash(self.author, id, tag.hash(), size).await?;
            }
            Ok(())
        })
    }

    fn flush(&mut self) -> Result<()> {
        self.runtime.block_on(async {
            self.blobs.sync_db().await?;
            self.entries.flush_store().await
        })
    }

    fn invite(&mut self) -> Result<String> {
        self.runtime.block_on(self.share(&self.doc))
    }

    fn watch(&mut self) -> Result<()> {
        self.events = self.runtime.block_on(self.doc.subscribe())?.boxed();
        Ok(())
    }

    fn join(&mut self, invitation: &str) -> Result<()> {
        let ticket: DocTicket = invitation.parse()?;
        self.runtime.block_on(async {
            let (doc, events) = self.docs.import_and_subscribe(ticket).await?;
            (self.doc, self.events) = (doc, events.boxed());
            Ok(())
        })
    }

    fn expect(&mut self, patterns: &Patterns) -> Result<()> {
        let hash = |pattern| Ok(Hash::new(postcard::to_vec(&pattern)?));
        self.missing = patterns.iter().map(hash).collect::<Result<_>>()?;
        Ok(())
    }

    fn wait(&mut self, limit: Duration) -> Result<()> {
        self.runtime.block_on(async {
            while !self.missing.is_empty() {
                // An entry arrives before its content, so wait for the content.
                let event = timeout(limit, self.events.next()).await?;
                if let LiveEvent::ContentReady { hash } =
                    event.context("the node has stopped")??
                {
                    self.missing.remove(&hash);
                }
            }
            Ok(())
        })
    }

    fn read(&mut self, id: &str) -> Result<Option<Pattern>> {
        self.runtime.block_on(async {
            let Some(entry) = self.doc.get_one(Query::key_exact(id)).await? else {
                return Ok(None);
            };
            let content = self.blobs.get_bytes(entry.content_hash()).await?;
            Ok(Some(postcard::from_bytes(&content)?))
        })
    }

    fn tenants(&mut self) -> Result<&mut dyn Tenants> {
        Ok(self)
    }
}

/// The content of every entry of a tenant. Each node has it, so none is ever downloaded.
const SHARED_CONTENT: &[u8] = b"-";

impl Tenants for IrohNode {
    fn create(&mut self, tenants: usize) -> Result<String> {
        let mut tickets = Vec::new();
        self.runtime
            .block_on(self.blobs.add_slice(SHARED_CONTENT).with_tag())?;
        for _ in 0..tenants {
            let doc = self.runtime.block_on(self.docs.create())?;
            tickets.push(self.runtime.block_on(self.share(&doc))?);
            self.tenants.push(doc);
        }
        Ok(tickets.join(" "))
    }

    fn join(&mut self, invitation: &str) -> Result<()> {
        self.runtime.block_on(async {
            self.blobs.add_slice(SHARED_CONTENT).with_tag().await?;
            for ticket in invitation.split(' ') {
                // One sync at a time, so that a stalled one is noticed.
                let sync = async {
                    let doc = self.docs.import(ticket.parse()?).await?;
                    while doc.get_one(Query::all()).await?.is_none() {
                        sleep(Duration::from_millis(2)).await;
                    }
                    anyhow::Ok(doc)
                };
                let doc = timeout(Duration::from_mins(1), sync).await;
                self.tenants.push(doc.context("a tenant does not sync")??);
            }
            Ok(())
        })
    }

    /// Puts each update into the key of one entry, which is the cheapest way to send it.
    fn report(&mut self, tenant: usize, updates: &[Update]) -> Result<()> {
        let (hash, size) = (Hash::new(SHARED_CONTENT), SHARED_CONTENT.len() as u64);
        for update in updates {
            let key = postcard::to_vec(update)?;
            let written = self.tenants[tenant].set_hash(self.author, key, hash, size);
            self.runtime.block_on(written)?;
        }
        Ok(())
    }

    fn count(&mut self, tenants: usize) -> Result<usize> {
        self.runtime.block_on(async {
            let mut entries = 0;
            for doc in &self.tenants[..tenants] {
                entries += doc.get_many(Query::all()).await?.count().await;
            }
            Ok(2 * entries)
        })
    }
}
