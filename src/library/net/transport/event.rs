//! What background tasks report to the transport.

use consilience_crdt::model::ReplicaId;
use futures::{AsyncRead, AsyncWrite};
use libp2p::identity::Keypair;
use libp2p::{PeerId, Stream};
use tokio::sync::{mpsc, oneshot};

use crate::net::proto::{Counterpart, Encounter, Input};
use crate::writer::Own;

/// Sending fails only when the network is stopping, so senders ignore errors.
pub type EventSender = mpsc::UnboundedSender<Event>;

pub enum Event {
    /// An input for the state machine.
    Input(Input),
    /// A peer has opened a sync stream.
    SyncStream { peer: PeerId, stream: Stream },
    /// A clone handshake is ready to run.
    Handshake(Handshake),
    /// A clone handshake has ended.
    Encounter {
        counterpart: Counterpart,
        encounter: Encounter,
        /// Set if this node has yielded.
        separation: Option<Box<Separation>>,
        /// See [`Handshake::release`].
        release: Option<oneshot::Sender<Encounter>>,
    },
}

/// A connection or a stream.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for S {}

/// A clone handshake that has not started yet.
pub struct Handshake {
    pub counterpart: Counterpart,
    pub socket: Box<dyn Socket>,
    /// Receives the result, if a connection attempt is waiting for it.
    pub release: Option<oneshot::Sender<Encounter>>,
}

/// The data that a clone needs in order to take new ids.
pub struct Separation {
    /// The replica id that the other clone keeps.
    pub other: ReplicaId,
    /// The writes that only this clone has made, if known.
    pub own: Option<Own>,
    /// The new identity, if both clones had the same peer id.
    pub identity: Option<Keypair>,
}

impl Separation {
    /// A separation without asking the other clone which events both have.
    pub fn unilateral(replica: ReplicaId, own: Option<Own>) -> Self {
        Self {
            other: replica,
            own,
            identity: Some(Keypair::generate_ed25519()),
        }
    }
}
