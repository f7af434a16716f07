//! Moves data between simulated stores: pulls that other steps can interrupt, and a shared folder.

use std::sync::Arc;
use std::time::Duration;

use consilience::erasure::{self, Review};
use consilience::exchange::protocol::{
    Erasures, ExchangeIo, Header, Shared, exchange, is_obsolete_after_rotation,
};
use consilience_crdt::model::{SpaceName, Versions};
use consilience_crdt::replica::{
    BatchOutcome, Client, Error, Next, Outcome, Replica, Response, Server, VersionRow,
};

use super::{History, Result, member_list};
use crate::disk::Disk;
use crate::folder::Content;

/// A pull in progress.
pub struct Pull {
    node: usize,
    peer: usize,
    space: SpaceName,
    client: Client,
    server: Server,
    /// The response that is on its way to the client.
    in_flight: Option<Response>,
}

/// A file in the shared folder.
#[derive(Clone)]
pub struct File {
    key: usize,
    space: SpaceName,
    written: u64,
    pub shared: Shared<Arc<Content>>,
}

impl History {
    pub(super) fn can_connect(&self, node: usize, peer: usize) -> bool {
        let [own, other] = [node, peer].map(|number| &self.nodes[number]);
        node != peer && own.key == other.key && !own.is_offline && !other.is_offline
    }

    pub(super) fn disconnect(&mut self, node: usize) {
        self.pulls
            .retain(|pull| pull.node != node && pull.peer != node);
    }

    /// Pulls the member list and all spaces that both nodes have.
    pub(super) fn connect(&mut self, node: usize, peer: usize) -> Result<()> {
        let mut spaces: Vec<SpaceName> = (0..super::SPACES).map(super::space).collect();
        spaces.push(member_list(self.nodes[node].key));
        for space in spaces {
            self.pull(node, peer, &space)?;
        }
        Ok(())
    }

    /// Runs a whole pull, if both nodes have the space and can connect.
    pub(super) fn pull(&mut self, node: usize, peer: usize, space: &SpaceName) -> Result<()> {
        let mut pull = self.new_pull(node, peer, space);
        while let Some(running) = pull {
            pull = self.deliver(running)?;
        }
        Ok(())
    }

    pub(super) fn start_pull(&mut self, node: usize, peer: usize, space: &SpaceName) -> Result<()> {
        if let Some(pull) = self.new_pull(node, peer, space) {
            let pull = self.deliver(pull)?;
            self.pulls.extend(pull);
        }
        Ok(())
    }

    /// Delivers up to three responses of a random pull.
    pub(super) fn advance_pull(&mut self) -> Result<()> {
        if self.pulls.is_empty() {
            return Ok(());
        }
        let mut pull = Some(self.pulls.remove(self.random.below(self.pulls.len())));
        for _ in 0..self.random.between(1, 3) {
            pull = pull.map(|pull| self.deliver(pull)).transpose()?.flatten();
        }
        self.pulls.extend(pull);
        Ok(())
    }

    fn new_pull(&self, node: usize, peer: usize, space: &SpaceName) -> Option<Pull> {
        let has_space = |number: usize| self.nodes[number].replicas.contains_key(space);
        (self.can_connect(node, peer) && has_space(node) && has_space(peer)).then(|| Pull {
            node,
            peer,
            space: space.clone(),
            client: Client::default(),
            server: Server::default(),
            in_flight: None,
        })
    }

    /// Delivers one response, and lets the server send the next. Returns `None` if the pull is
    /// over.
    fn deliver(&mut self, mut pull: Pull) -> Result<Option<Pull>> {
        let replica = self.nodes[pull.node].replica(&pull.space)?;
        let next = match pull.in_flight.take() {
            None => pull.client.pull(replica)?,
            Some(response) => pull.client.receive(replica, response)?,
        };

        let requests = match next {
            Next::Done(outcome) => {
                replica.merge_all()?;
                if matches!(outcome, Outcome::Merging { .. }) {
                    self.totals.count("catch-ups");
                }
                return Ok(None);
            }
            Next::Send(requests) => requests,
            Next::Wait => Vec::new(),
        };

        let peer = self.nodes[pull.peer].replica(&pull.space)?;
        peer.merge_all()?;
        for request in requests {
            pull.server.receive(peer, request)?;
        }
        pull.in_flight = Some(
            pull.server
                .next(peer)?
                .ok_or("the server did not respond")?,
        );
        Ok(Some(pull))
    }

    /// Runs one exchange as `exchange.rs` does. With `is_late`, some files have not arrived yet.
    pub(super) fn exchange(&mut self, number: usize, is_late: bool) -> Result<()> {
        if self.nodes[number].is_offline {
            return Ok(());
        }
        // A pull in progress would keep the node from loading a snapshot.
        self.disconnect(number);
        let node = &mut self.nodes[number];
        let mut visible = self.folder.clone();
        visible.retain(|file| file.key == node.key && (!is_late || self.random.percent(80)));

        for file in &visible {
            erasure::add(node, &file.shared.header.erasures.requests)?;
        }
        let requests = erasure::current(node)?;
        let progress = Review::of_stored(node)?.progress();

        let age = |file: &File| Duration::from_secs(self.now - file.written);
        let replicas = node.replicas.iter_mut();
        for (space, replica) in replicas.filter(|(space, _)| !space.is_local()) {
            let files = visible.iter().filter(|file| file.space == *space);
            let files = files.map(|file| Shared {
                age: age(file),
                ..file.shared.clone()
            });
            let mut access = FolderAccess {
                replica,
                folder: &mut self.folder,
                name: &node.name,
                key: node.key,
                space,
                now: self.now,
            };
            let erasures = Erasures::new(space, &requests, &progress);
            exchange(&mut access, &mut files.map(Arc::new).collect(), &erasures)?;
        }

        self.folder.retain(|file| {
            let is_own = file.shared.node.as_ref() == Some(&node.name);
            !node.former_keys.contains(&file.key) || !is_obsolete_after_rotation(is_own, age(file))
        });
        self.totals.count("exchanges through a folder");
        Ok(())
    }
}

/// The access of one replica to the shared folder.
struct FolderAccess<'a> {
    replica: &'a mut Replica<Disk>,
    folder: &'a mut Vec<File>,
    name: &'a str,
    key: usize,
    space: &'a SpaceName,
    now: u64,
}

impl ExchangeIo for FolderAccess<'_> {
    type File = Arc<Content>;
    type Error = Error;

    fn node(&self) -> &str {
        self.name
    }

    fn compare(&mut self, theirs: Vec<VersionRow>) -> std::result::Result<Vec<VersionRow>, Error> {
        self.replica.compare(&theirs)
    }

    fn apply_file(
        &mut self,
        file: &Shared<Arc<Content>>,
    ) -> std::result::Result<Option<BatchOutcome>, Error> {
        file.file.apply(self.space.as_str(), self.replica).map(Some)
    }

    fn write(
        &mut self,
        header: Header,
        since: &Versions,
    ) -> std::result::Result<Option<Shared<Arc<Content>>>, Error> {
        let Some(content) = Content::read(self.replica, &header, since)? else {
            return Ok(None);
        };
        let shared = content.into_file(header, self.name);
        self.folder.push(File {
            key: self.key,
            space: self.space.clone(),
            written: self.now,
            shared: shared.clone(),
        });
        Ok(Some(shared))
    }

    fn delete(&mut self, file: &Shared<Arc<Content>>) {
        self.folder
            .retain(|other| !Arc::ptr_eq(&other.shared.file, &file.file));
    }
}
