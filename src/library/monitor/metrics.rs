//! Renders metrics in the `OpenMetrics` and Prometheus text exposition formats.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::reading::{Reading, is_only_alive};
use super::spaces::{FeedReading, Spaces};
use crate::writer::Latencies;
use crate::{ConfiguredPeer, PeerStatus, SpaceName, SpacePlacement, SpaceStatus};

/// Renders all metrics, in `OpenMetrics` format if `is_openmetrics` is set.
pub(super) fn text(
    reading: &Reading,
    all: &Spaces,
    is_healthy: bool,
    is_openmetrics: bool,
) -> String {
    let mut lines = Vec::new();
    // Appends one metric family. Names ending in `_total` are counters, and `OpenMetrics` omits
    // that suffix from the family name. Durations are histograms. Each row holds what follows the
    // name in a sample.
    let mut add = |name: &str, help: &str, rows: Vec<String>| {
        let counter = name.strip_suffix("_total");
        let kind = if counter.is_some() {
            "counter"
        } else if name.ends_with("_duration_seconds") {
            "histogram"
        } else {
            "gauge"
        };
        let family = counter.filter(|_| is_openmetrics).unwrap_or(name);
        lines.push(format!("# HELP consilience_{family} {help}.\n"));
        lines.push(format!("# TYPE consilience_{family} {kind}\n"));
        lines.extend(rows.iter().map(|row| format!("consilience_{name}{row}\n")));
    };

    let space_labels = |space: &SpaceStatus| format!("space={}", quote(space.name.as_str()));
    let spaces = |value: fn(&SpaceStatus) -> u64| {
        let row = |space| format!("{{{}}} {}", space_labels(space), value(space));
        let statuses = all.statuses.values().map(|space| &space.status);
        statuses.map(row).collect()
    };

    add(
        "patterns",
        "Patterns in the space",
        spaces(|space| space.patterns as u64),
    );
    add(
        "lost_patterns",
        "Patterns that cannot be read",
        spaces(|space| space.lost as u64),
    );
    add(
        "replicas",
        "Reachable nodes that replicate the space, including this one if it does",
        placement_rows(all, |placement| placement.replicas),
    );
    add(
        "unreachable_replicas",
        "Unreachable nodes that are known to replicate the space",
        placement_rows(all, |placement| placement.unreachable),
    );
    add(
        "events_total",
        "Changes applied, local and remote",
        spaces(|space| space.events),
    );
    add_node(reading, is_healthy, &mut add);
    add_peers(&reading.peers, &mut add);
    if !all.feeds.is_empty() {
        add_feeds(&all.feeds, add);
    }
    lines.concat() + if is_openmetrics { "# EOF\n" } else { "" }
}

/// Passes the name, help text and rows of each metric family of the whole node to `add`.
fn add_node(reading: &Reading, is_healthy: bool, mut add: impl FnMut(&str, &str, Vec<String>)) {
    let status = &reading.status;
    let is_writable = !status.is_read_only && status.write_failure.is_none();
    let configured = |peer: &ConfiguredPeer| {
        format!(
            "{{address={},state=\"{}\"}} 1",
            quote(&peer.address),
            peer.state
        )
    };

    add(
        "healthy",
        "1 if the health check passes",
        unlabeled(Some(u8::from(is_healthy))),
    );
    add(
        "writable",
        "0 if the last write failed or the store is read-only",
        unlabeled(Some(u8::from(is_writable))),
    );
    add(
        "log_bytes",
        "Size of the log, which contains all patterns",
        unlabeled(Some(status.log_bytes)),
    );
    add(
        "disk_free_bytes",
        "Space that is available on the disk of the store",
        unlabeled(reading.free_bytes),
    );
    add(
        "unfinished_erasures",
        "Erasure requests that this node has not carried out",
        unlabeled(reading.unfinished_erasures),
    );
    add(
        "commit_duration_seconds",
        "Time to make a group of writes durable",
        reading
            .commit_latencies
            .iter()
            .flat_map(histogram_rows)
            .collect(),
    );
    add(
        "configured_peer_state",
        "Always 1; the state label tells whether the configured address has answered",
        reading.configured_peers.iter().map(configured).collect(),
    );
}

/// Returns the row of a metric without labels, if its value is known.
fn unlabeled(value: Option<impl Display>) -> Vec<String> {
    Vec::from_iter(value.map(|value| format!(" {value}")))
}

fn histogram_rows(latencies: &Latencies) -> Vec<String> {
    let mut rows = Vec::new();
    for (bound, count) in &latencies.buckets {
        // `OpenMetrics` wants `1.0` rather than `1`.
        rows.push(format!(
            "_bucket{{le=\"{:?}\"}} {count}",
            bound.as_secs_f64()
        ));
    }
    rows.push(format!("_bucket{{le=\"+Inf\"}} {}", latencies.count));
    rows.push(format!("_sum {}", latencies.sum.as_secs_f64()));
    rows.push(format!("_count {}", latencies.count));
    rows
}

/// Passes the name, help text and rows of each metric family of peers to `add`.
fn add_peers(peers: &[PeerStatus], mut add: impl FnMut(&str, &str, Vec<String>)) {
    let peer_labels =
        |peer: &PeerStatus| format!("peer={},name={}", quote(&peer.id), quote(&peer.name));
    let each_peer = |value: fn(&PeerStatus) -> Option<u64>| {
        let row = |peer| Some(format!("{{{}}} {}", peer_labels(peer), value(peer)?));
        peers.iter().filter_map(row).collect()
    };
    let state = |peer: &PeerStatus| {
        format!(
            "{{{},state=\"{}\"}} 1",
            peer_labels(peer),
            state_label(peer)
        )
    };
    let comparing =
        |peer: &PeerStatus| format!("{{{}}} {}", peer_labels(peer), peer.comparing.as_secs_f64());

    add(
        "peer_state",
        "Always 1; the state label holds the sync state of the peer",
        peers.iter().map(state).collect(),
    );
    add(
        "peer_behind_events",
        "Events missing on either this node or the peer",
        each_peer(PeerStatus::events_behind),
    );
    add(
        "peer_unconfirmed_events",
        "Events of this node that the peer has not confirmed",
        each_peer(|peer| Some(peer.unconfirmed_events)),
    );
    let contact = each_peer(PeerStatus::seconds_since_contact);
    add(
        "peer_last_contact_age_seconds",
        "Time since the last message from the peer",
        contact,
    );
    let sent = each_peer(|peer| Some(peer.traffic.sent));
    add("peer_sent_bytes_total", "Bytes sent to the peer", sent);
    let received = each_peer(|peer| Some(peer.traffic.received));
    add(
        "peer_received_bytes_total",
        "Bytes received from the peer",
        received,
    );
    let pulls = each_peer(|peer| Some(peer.pulls));
    add(
        "peer_pulls_total",
        "Completed pulls from the peer, across all spaces",
        pulls,
    );
    let comparing = peers.iter().map(comparing).collect();
    add(
        "peer_comparing_seconds_total",
        "Time that pulls spent waiting for the peer to report differences",
        comparing,
    );

    add(
        "peer_gossip_events_total",
        "New events that arrived from the peer by gossip",
        each_peer(|peer| Some(peer.arrivals.gossip_events)),
    );
    add(
        "peer_pull_events_total",
        "New events that arrived from the peer by pulls",
        each_peer(|peer| Some(peer.arrivals.pull_events)),
    );
    add(
        "peer_catch_ups_total",
        "Completed catch-ups (Merkle repairs) from the peer",
        each_peer(|peer| Some(peer.arrivals.catch_ups)),
    );
    add(
        "peer_catch_up_patterns_total",
        "Patterns that arrived from the peer by catch-ups (Merkle repairs)",
        each_peer(|peer| Some(peer.arrivals.catch_up_patterns)),
    );
}

/// Returns a row for each stored space whose placement is known.
fn placement_rows(spaces: &Spaces, value: fn(&SpacePlacement) -> usize) -> Vec<String> {
    let row = |space: &SpaceName| {
        let placement = spaces.placements.get(space)?;
        let name = quote(space.as_str());
        Some(format!("{{space={name}}} {}", value(placement)))
    };
    spaces.statuses.keys().filter_map(row).collect()
}

fn state_label(peer: &PeerStatus) -> String {
    if is_only_alive(peer) {
        "alive".into()
    } else {
        peer.state.to_string()
    }
}

/// Passes the name, help text and rows of each metric family of cached feeds to `add`.
fn add_feeds(
    feeds: &BTreeMap<SpaceName, FeedReading>,
    mut add: impl FnMut(&str, &str, Vec<String>),
) {
    let label = |space: &SpaceName| format!("space={}", quote(space.as_str()));
    let each_feed = |value: fn(&FeedReading) -> u64| {
        let row = |(space, feed)| format!("{{{}}} {}", label(space), value(feed));
        feeds.iter().map(row).collect()
    };

    let mut conflicts = Vec::new();
    for (space, feed) in feeds {
        for (kind, count) in [
            ("descriptions", feed.overlaps.descriptions),
            ("other_meaning", feed.overlaps.other_meaning),
            ("same_meaning", feed.overlaps.same_meaning),
            ("same_pattern", feed.overlaps.same_pattern),
        ] {
            conflicts.push(format!("{{{},kind=\"{kind}\"}} {count}", label(space)));
        }
    }

    add(
        "beliefs",
        "Beliefs in the space",
        each_feed(|feed| feed.beliefs as u64),
    );
    add(
        "conflicts",
        "Current conflicts and overlaps between patterns, by kind. Only descriptions need action",
        conflicts,
    );
    add(
        "feed_reports_total",
        "Reported consolidation runs",
        each_feed(|feed| feed.counters.reports),
    );
    add(
        "feed_failures_total",
        "Consolidation runs that were not stored completely",
        each_feed(|feed| feed.counters.failures),
    );
    add(
        "feed_refused_patterns_total",
        "Reported patterns that the store rejected",
        each_feed(|feed| feed.counters.refused_patterns),
    );
    add(
        "feed_read_failures_total",
        "Listings and searches of beliefs that could not read the store",
        each_feed(|feed| feed.counters.read_failures),
    );
}

/// Quotes and escapes a label value.
pub(super) fn quote(value: &str) -> String {
    format!(
        "\"{}\"",
        value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n")
    )
}
