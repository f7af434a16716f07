//! Restricts gossip to the peers that support the sync protocol.
//!
//! Gossipsub talks to every connected peer from the moment that it connects, and its blacklist does
//! not keep it from publishing to one. So its handler for a connection stays idle until the peer's
//! `identify` message has listed [`PROTOCOL`]. An idle handler neither reads nor writes. Gossipsub
//! therefore sees no message of that peer, and no subscription for which it would send any. The
//! messages that either side has queued until then are delivered once the handler starts.

use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::swarm::handler::{ConnectionEvent, ProtocolsChange};
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
    NetworkBehaviour, SubstreamProtocol, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId};

use crate::net::transport::sync::PROTOCOL;

/// Gossipsub, if it is enabled, with a [`Handler`] around each of its connection handlers.
pub struct Guard<B>(Toggle<B>);

impl<B> Guard<B> {
    pub fn new(gossipsub: Option<B>) -> Self {
        Self(gossipsub.into())
    }

    pub fn as_ref(&self) -> Option<&B> {
        self.0.as_ref()
    }

    pub fn as_mut(&mut self) -> Option<&mut B> {
        self.0.as_mut()
    }
}

impl<B: NetworkBehaviour> NetworkBehaviour for Guard<B> {
    type ConnectionHandler = Handler<THandler<Toggle<B>>>;
    type ToSwarm = B::ToSwarm;

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.0
            .handle_established_inbound_connection(connection, peer, local, remote)
            .map(Handler::new)
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.0
            .handle_established_outbound_connection(connection, peer, address, role, port_use)
            .map(Handler::new)
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        self.0.on_swarm_event(event);
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        self.0.on_connection_handler_event(peer, connection, event);
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        self.0.poll(context)
    }
}

/// Polls the inner handler only once the peer is known to support [`PROTOCOL`].
pub struct Handler<H> {
    inner: H,
    is_started: bool,
}

impl<H> Handler<H> {
    fn new(inner: H) -> Self {
        Self {
            inner,
            is_started: false,
        }
    }
}

impl<H: ConnectionHandler> ConnectionHandler for Handler<H> {
    type FromBehaviour = H::FromBehaviour;
    type ToBehaviour = H::ToBehaviour;
    type InboundProtocol = H::InboundProtocol;
    type OutboundProtocol = H::OutboundProtocol;
    type InboundOpenInfo = H::InboundOpenInfo;
    type OutboundOpenInfo = H::OutboundOpenInfo;

    /// Accepts streams from the start, because a peer takes a refusal as final.
    fn listen_protocol(&self) -> SubstreamProtocol<H::InboundProtocol, H::InboundOpenInfo> {
        self.inner.listen_protocol()
    }

    fn connection_keep_alive(&self) -> bool {
        self.inner.connection_keep_alive()
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<H::OutboundProtocol, H::OutboundOpenInfo, H::ToBehaviour>>
    {
        if !self.is_started {
            // The connection polls its handlers again after it has passed them an event.
            return Poll::Pending;
        }
        self.inner.poll(context)
    }

    fn on_behaviour_event(&mut self, event: H::FromBehaviour) {
        self.inner.on_behaviour_event(event);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<
            H::InboundProtocol,
            H::OutboundProtocol,
            H::InboundOpenInfo,
            H::OutboundOpenInfo,
        >,
    ) {
        if let ConnectionEvent::RemoteProtocolsChange(ProtocolsChange::Added(added)) = &event {
            self.is_started |= added.clone().any(|protocol| *protocol == PROTOCOL);
        }
        self.inner.on_connection_event(event);
    }
}
