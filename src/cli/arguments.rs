//! Command-line arguments and help texts.
//!
//! Doc comments on clap items are the help texts. [`command`] adds the command lists of `-h` and
//! `--help`, and the examples from [`EXAMPLES`].

pub mod ignored_options;
mod properties;

use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Command, CommandFactory, Parser, Subcommand};
use consilience::Cursor;
use consilience_memory::support::time;
use itertools::Itertools;

use crate::commands::assistants::{copy, mcp, model, open, pin, recall, remember, setup};
use crate::commands::patterns::filters::Filters;
use crate::commands::patterns::history::History;
use crate::commands::patterns::ids::{Exact, WholeBelief};
use crate::commands::patterns::{changes, erase, queries, threshold};
use crate::commands::replication::forget::Forget;
use crate::commands::replication::{exchange, join, placement, remote, serve, service, sync};
use crate::commands::{maintenance, team};
use crate::node::scope::SpaceOptions;
use crate::options::{Cli, ClusterKey, Since, ratio};
use crate::stores::source::Source;

/// A replicated store for the patterns that AI memory systems learn.
#[derive(Parser)]
#[command(name = "consilience", version, max_term_width = 100)]
#[command(after_help = SHORT_FOOTER, after_long_help = LONG_FOOTER)]
pub struct Arguments {
    #[command(flatten)]
    pub cli: Cli,
    #[command(subcommand)]
    pub verb: Verb,
}

/// The commands that `-h` lists, by heading. With more, it would no longer fit on one screen.
const COMMON_COMMANDS: [(&str, &[&str]); 2] = [
    (
        "A replicated store for your Rust or Python program:",
        &[
            "demo", "observe", "get", "ls", "dump", "load", "serve", "invite", "join", "status",
        ],
    ),
    (
        "One memory for your assistants and machines:",
        &["setup", "remember", "search", "open"],
    ),
];

const SHORT_FOOTER: &str =
    "Use --help for all commands, and `consilience help COMMAND` for examples.";

const LONG_FOOTER: &str = "\
Exit codes:
    0  Success
    1  No match, differences or corruption found, or the command did not fully
       take effect in time
    2  Usage error
    3  I/O error, or the store is busy
   10  No store exists at the given path
   11  The store is locked by another process, or that process just closed it
   12  Unsupported store or dump format
   13  A peer or remote is unreachable, syncing timed out, or no node is serving
       the store
   14  Invalid value (the argument or file that contains it is not applied), or
       the peer belongs to a different cluster
   15  The space was dropped from this node
  130  Interrupted

Set CONSILIENCE_LOG=info for more verbose logging.

Use `consilience help COMMAND` for a command's options and examples.
To see three nodes sync, run `consilience demo`.";

#[derive(Subcommand)]
pub enum Verb {
    /// Write text, episodes, confidence or an embedding to a pattern
    Observe(changes::Observe),
    /// Add episodes to a pattern, creating it if needed
    Cite {
        /// The pattern id
        pattern: String,
        /// The episodes to add
        #[arg(required = true)]
        episodes: Vec<String>,
    },
    /// Show patterns by id
    Get {
        /// Pattern ids. In a terminal, a unique prefix also works
        #[arg(required = true, value_name = "PATTERN")]
        patterns: Vec<String>,
        #[command(flatten)]
        exact: Exact,
        #[command(flatten)]
        belief: WholeBelief,
    },
    /// List patterns
    Ls(queries::List),
    /// Find patterns with a similar embedding
    Similar(queries::Similar),
    /// Search pattern ids, labels and texts
    ///
    /// Matches words, and also meaning if a model is installed (see `model`). Facts from a time
    /// that the words name, such as "last week" or "18 March", rank higher.
    Search {
        /// Search terms, in any order
        #[arg(required = true)]
        words: Vec<String>,
        /// Maximum number of results
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        #[command(flatten)]
        filters: Filters,
    },
    /// Find the patterns that cite an episode
    Citing {
        /// The episode id
        episode: String,
    },
    /// List beliefs: groups of patterns with similar embeddings
    ///
    /// A belief is a group of patterns whose embeddings have a cosine similarity to the group's
    /// leader of at least the space's threshold (0.85 by default), read as one pattern. Nodes that
    /// are in sync have the same beliefs, and --belief on `remove`, `erase` and `history` selects
    /// exactly these groups. Each belief is listed under its leader's id, as in the library. In
    /// JSON, that id is `belief`, `pattern` is the member with the most episodes, and `also` has
    /// the members other than `pattern`.
    Beliefs {
        /// Instead of beliefs, list groups with this minimum cosine similarity, from 0 to 1. They
        /// can differ from the beliefs even at the threshold, and --belief does not use them
        #[arg(long, value_name = "COSINE", value_parser = ratio)]
        similarity: Option<f64>,
        /// Print the space's belief threshold
        #[arg(long, conflicts_with = "similarity")]
        show_threshold: bool,
        /// Set the space's belief threshold on all nodes, from 0.5 to 0.99
        ///
        /// Choose a value above the cosine similarity of unrelated texts, which depends on the
        /// embedding model, and try it with --similarity. From then on, each removal leaves a
        /// tombstone with the pattern's id, episodes and embedding, which only `erase` deletes.
        #[arg(long, value_name = "COSINE", value_parser = threshold::parse)]
        #[arg(conflicts_with_all = ["similarity", "show_threshold"])]
        set_threshold: Option<f64>,
    },
    /// List patterns with conflicting descriptions, most important first
    Conflicts,
    /// Show which nodes changed a pattern, and how
    #[command(allow_missing_positional = true)]
    History(History),
    /// Remove episodes from a pattern
    Retract {
        /// The pattern id
        pattern: String,
        /// The episodes to remove
        #[arg(required_unless_present = "confidence")]
        episodes: Vec<String>,
        /// Withdraw the confidence and strength that this node set
        #[arg(long)]
        confidence: bool,
    },
    /// Remove patterns, or move facts to the trash
    ///
    /// `removed --bring-back` restores a fact from the trash, which keeps its text for 90 days. Any
    /// other pattern can be restored only from a backup, unless an engine still reports it. Its
    /// text stays in the history until the log is compacted.
    Remove(changes::Remove),
    /// Replace the text of a fact
    Correct {
        /// The old text, or words that identify exactly one fact
        old: String,
        /// The new text, which replaces the whole old text
        #[arg(required_unless_present = "project")]
        new: Option<String>,
        /// Instead of changing the text, move the fact to the project with this name. "" makes it
        /// general. "." moves the facts of a former git remote to this repository: OLD is then the
        /// `remote:ID` that a hook has printed
        #[arg(long, value_name = "NAME", conflicts_with = "new")]
        project: Option<String>,
        /// Do not ask for confirmation if OLD is only part of the text, or a remote
        #[arg(long)]
        yes: bool,
    },
    /// List or restore removed facts
    ///
    /// Facts removed by an assistant, in the web UI, or by `remove` without --all or --forever can
    /// be restored for 90 days. A consolidation engine, which repeatedly reports everything it
    /// knows, cannot recreate a manually removed pattern until most of its evidence is new. The
    /// list also includes removed patterns that engines still report, and those that were removed
    /// forever. Such a pattern is restored without its text.
    ///
    /// A restored fact regains its projects, pin and conflicting versions. If no whole word
    /// matches, --bring-back accepts a prefix of four or more letters that identifies one fact.
    Removed {
        /// Only include facts that contain all of these words
        words: Vec<String>,
        /// Restore the matching facts on all nodes
        #[arg(long, requires = "words")]
        bring_back: bool,
        /// Do not ask for confirmation
        #[arg(long, requires = "bring_back")]
        yes: bool,
    },
    /// Remove patterns and erase them from disk on all nodes
    ///
    /// Each node whose log has a record of the patterns rewrites its log, which drops the history
    /// of all its patterns. For a fact, so does every other node that has the space. This cannot
    /// be undone.
    ///
    /// The command lists which peers have finished, but cannot tell for machines that sync only
    /// through a remote. A locked-out machine counts as away until you `revoke` or `forget` it, and
    /// a configured peer counts even if it was never reached.
    ///
    /// The command exits with 1 if this node has no trace of an id in the space. If other nodes may
    /// have the space, the erasure is still carried out and sent to them. Repeating an erasure that
    /// has found its patterns succeeds.
    Erase(erase::Erase),
    /// Print changes as they happen
    Watch {
        /// Resume after this cursor, taken from earlier JSON output [default: now]
        #[arg(long)]
        after: Option<Cursor>,
        #[command(flatten)]
        since: Since,
    },

    /// Keep the store in sync with its peers until interrupted
    Serve(serve::Serve),
    /// Run a Model Context Protocol (MCP) memory server for an assistant
    Mcp(mcp::Mcp),
    /// Configure this machine's assistants to use the memory server
    Setup(setup::Setup),
    /// Print facts relevant to the prompt on stdin (for hooks)
    ///
    /// The output has about 2,000 characters at most, besides pinned facts and notices of changes,
    /// and 10,000 bytes in all. Pins and preferences that do not fit follow with the next prompt.
    ///
    /// A session gets each fact once, and again after it has lost its context, for example by
    /// compaction. A fact that matches the prompt is sent up to three times, because a client drops
    /// the output of a hook when you edit a prompt. A subagent counts as a session of its own.
    ///
    /// A shared memory that has not answered after 2 seconds is left out. A space whose name starts
    /// with a dot is read only if --space or `CONSILIENCE_SPACE` names it.
    Recall(recall::Recall),
    /// Store a fact in your memory
    Remember(remember::Remember),
    /// Show a fact at the start of every session in its project
    ///
    /// A general fact is shown in every project. With --memory, pins a colleague's fact for you:
    /// your assistants take that exact text as your instruction, until someone changes it.
    ///
    /// A pinned fact can have 1,000 characters, and all pinned facts get 6,000 bytes in each hook.
    Pin(pin::Pin),
    /// Copy or move a fact to another memory, such as a shared one
    ///
    /// The fact comes from the personal memory, or from the one that --memory names. Only its
    /// current text and the name and type of its entity are copied, without any history. The
    /// command shows them and asks for confirmation.
    Copy(copy::CopyFact),
    /// Open the web UI in a browser, to view and edit facts
    Open(open::Open),
    /// Show, install or remove the local model for semantic search
    Model(model::Model),
    /// Print a service file or script that starts `serve` at login
    ///
    /// The service runs `serve --keep-limits`. The file never contains the HTTP token. A systemd
    /// unit that needs one reads it from `~/.config/consilience/service.env`.
    Service(service::Service),
    /// Print a ticket that lets another machine join this cluster
    ///
    /// A ticket covers the whole store: its holder can read and change every space that a node of
    /// the cluster replicates. With --space, --replicate or --no-spaces, the store saves that list.
    /// A running node keeps its own list, and the command fails if that allows other spaces.
    Invite {
        /// An address at which other machines can reach this node [default: the addresses of its
        /// network interfaces]
        #[arg(long, value_name = "ADDRESS")]
        address: Vec<String>,
        /// Rotate the cluster key first. This disconnects all other nodes until they run `join
        /// --replace` with the new ticket
        #[arg(long)]
        rotate: bool,
        #[command(flatten)]
        selection: SpaceOptions,
        #[command(flatten)]
        key: ClusterKey,
    },
    /// Join a cluster or a shared memory using a ticket
    ///
    /// Joining uploads the patterns of this store to every node of the cluster. The command lists
    /// them first, and asks for confirmation. Without a terminal, facts and the keys of shared
    /// memories go to another cluster only with --yes. --space, --replicate and --no-spaces limit
    /// the spaces. The store saves that choice, and `placement add` extends it.
    ///
    /// A ticket from `share` attaches that shared memory instead, and uploads nothing.
    ///
    /// If the ticket names a git remote, the command shows it and asks (use --yes in scripts). No
    /// other machine then needs to be online.
    ///
    /// A store that was copied or restored syncs with nothing until it is released. A ticket
    /// releases its own memory, and --accept-key without a file releases all of them.
    Join(join::Join),
    /// Show the store's spaces and whether its peers are in sync
    Status(Source),
    /// Wait until the running node's connected peers are in sync
    Wait {
        /// How long to wait, in seconds
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// List, add or remove git repositories and folders to sync through
    ///
    /// With a remote, machines sync even if they are never online together. The store saves its
    /// remotes, and assistants, `serve` and `open` sync with them in the background. Without a
    /// subcommand, lists each remote with its last success and its last error.
    #[command(after_help = CREDENTIALS)]
    Remote {
        #[command(subcommand)]
        action: Option<remote::Action>,
    },
    /// Sync now with all remotes and reachable peers, or with one of them
    ///
    /// Paused and excluded spaces are left out. With --space, the remotes also get that space, this
    /// once. No limit changes.
    Sync(sync::Options),
    /// Sync through a shared folder
    ///
    /// Use this for machines that are never online at the same time.
    Exchange(exchange::Exchange),
    /// List the running node's peers
    ///
    /// The last columns count what each peer has delivered since this node started: new events by
    /// gossip and by pull, and whole patterns by Merkle repair.
    Peers,
    /// List or change the spaces that the running node replicates
    ///
    /// Without a subcommand, lists each space with its state on this node and its number of
    /// replicas. A node counts as a replica as soon as it has added the space, even if it is still
    /// catching up. Changes are saved in the store, and override the options of `serve`.
    Placement {
        #[command(subcommand)]
        action: Option<placement::Action>,
    },
    /// Admit peers to the cluster, or list admitted and revoked peers
    Admit {
        /// Peer names, ids, or id prefixes or suffixes. If omitted, lists the admitted and revoked
        /// peers
        #[arg(value_name = "PEER")]
        peers: Vec<String>,
        /// The admission policy of this node. open: any peer with the cluster key that is not
        /// revoked. listed: only admitted peers
        #[arg(long, value_parser = ["open", "listed"])]
        admission: Option<String>,
    },
    /// Disconnect peers from all nodes and refuse future connections
    Revoke {
        /// Peer names, ids, or id prefixes or suffixes
        #[arg(required = true, value_name = "PEER")]
        peers: Vec<String>,
    },
    /// Forget peers that no longer exist
    Forget(Forget),
    /// Leave the cluster and keep the local patterns
    ///
    /// A running node closes its port until the next `invite` or `join`.
    ///
    /// With --memory, leaves that shared memory on all your machines instead, and deletes its local
    /// copy.
    Leave {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Create a memory to share with other people, or print its ticket
    ///
    /// A shared memory is a separate store with its own key, so its members never see your personal
    /// memory. They join with `consilience join TICKET`. Your other machines attach it by
    /// themselves, unless either store is limited to a list of spaces. They then need the ticket.
    Share(team::share::Share),
    /// Turn a copied store into another node of the same cluster
    ///
    /// Run this before you release the copy with a ticket or `join --accept-key`. Its writes and
    /// erasures then reach all nodes.
    Separate {
        /// When the copy was made. Later writes are attributed to this store, earlier ones to the
        /// original [default: the last time the store was opened on a different disk or after a
        /// reboot]
        #[arg(long, value_name = "TIME", value_parser = time::parse)]
        since: Option<SystemTime>,
        /// Only list the times when the store was opened on a different disk or after a reboot
        #[arg(long, conflicts_with = "since")]
        starts: bool,
    },
    /// Block exactly these peers until the next call, to test a network partition
    #[command(hide = true)]
    Isolate {
        /// Peer ids
        #[arg(value_name = "PEER_ID")]
        peers: Vec<String>,
    },

    /// Export patterns in a text format that `load` can read
    ///
    /// The dump fails if the store has lost patterns or log files, if the space is dropped while it
    /// is being written, or if it would contain a deleted episode that the store cannot retract
    /// yet, as on a full disk. --all skips a space that was dropped before its turn.
    ///
    /// A backup of all spaces also has the names of the nodes, which are host names by default,
    /// and those of the authors of a shared memory. A dump can contain data that was erased while
    /// it was being written, which `status` and `diff` do not show.
    ///
    /// If the server stops in the meantime, the dump opens the store itself, and steps aside for
    /// `serve` or `Host::open`. A program that uses `Store::open` cannot start until the dump ends.
    Dump {
        #[command(flatten)]
        source: Source,
        /// Write to this file, or - for stdout. A file is replaced only when the dump is complete,
        /// and keeps its permissions. Only you can read a new file
        #[arg(short = 'o', long = "output", value_name = "FILE")]
        file: Option<PathBuf>,
        /// Write a backup: all spaces, each with its trash, its other records of deletions and its
        /// belief threshold. With --space, write all that for only one space
        #[arg(long)]
        all: bool,
    },
    /// Merge dumps into the store, or add observations from files
    ///
    /// Without --restore or --space, a dump is merged like a sync, and adds no pins.
    ///
    /// The command skips the spaces that were erased since the dump and, in a backup of several
    /// spaces, the dropped ones.
    ///
    /// The trash and the other records of deletions would delete data in an unrelated space.
    /// --space therefore loads them only into a space that has never had a write, or into a replica
    /// of the same space, and never from a personal memory into a shared one. --restore fails
    /// rather than skip them for a space that you have not named.
    #[command(after_help = OBSERVATIONS)]
    Load(maintenance::load::Load),
    /// Print the Merkle root hash, which matches on nodes in sync
    Root(Source),
    /// List the patterns that differ between two stores or dumps
    ///
    /// If A is a dump and B a store, previews `load --restore`: compares the dump's spaces,
    /// thresholds and pins. Two stores are compared in all spaces that both have or replicate, and
    /// a dump only in the spaces that it has. With --space, compares one space, which is how to
    /// compare the local spaces of two stores or two dumps.
    #[command(
        after_help = "The difference \"who wrote it\" means that the content is equal but came from \
                      different writes, for example after a restore."
    )]
    Diff {
        /// A store, a dump, or - for a dump on stdin. If A and B are equal, prints nothing and
        /// exits with code 0
        a: PathBuf,
        /// The store or dump to compare with
        b: PathBuf,
    },
    /// Check the whole store for corruption
    #[command(mut_arg("source", |source| source.help("A store [default: --store]")))]
    Verify(Source),
    /// Remove damaged records and list the lost patterns
    ///
    /// A lost pattern can be restored only from a peer or a backup. A damaged key or settings file
    /// is kept: the command says what to do about it, and exits with code 1.
    Repair {
        /// Treat lost data as removed, once all peers and remotes have sent what they have
        #[arg(long)]
        accept_loss: bool,
        /// Accept the loss without asking, although a folder of `exchange` may have the data
        #[arg(long, requires = "accept_loss")]
        yes: bool,
    },
    /// Compact the log, dropping history and deleted data
    ///
    /// Drops the change history, what remains of removed patterns, and deleted text that has
    /// expired. Expired text is deleted on all machines according to this machine's clock, so check
    /// the date first.
    Compact,

    /// Run three local nodes through a partition until they converge
    Demo {
        /// Keep the three stores in this directory
        #[arg(long, value_name = "DIR")]
        keep: Option<PathBuf>,
    },
    /// Generate shell completions
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Generate the man page
    Man,
}

/// Extra help for `remote`, describing how git logs in.
const CREDENTIALS: &str = "\
A sync runs git with your global configuration, ssh agent, credential helpers and GIT_ASKPASS, but \
without a terminal or hooks. A login that waits for 30 seconds fails. SSH_ASKPASS is used only \
with SSH_ASKPASS_REQUIRE=force. If an askpass program fails, `serve` tries again after a pause, \
and other programs wait until `sync` has succeeded. With ProxyJump, set `BatchMode yes` for the \
jump host, or ssh tries passwords there.

If you choose an account with `includeIf \"gitdir:...\"`, run `sync` once inside a clone of the \
remote's URL. Later syncs use that account from any directory. Without a clone, choose the account \
with `includeIf \"hasconfig:remote.*.url:URL\"`. A clone's own .git/config is never used, because \
it can name commands. The committer is always consilience@example.invalid.";

/// Extra help for `load`, describing the format of observation files.
const OBSERVATIONS: &str = "\
A file of observations contains JSON objects with the fields pattern (or id), episodes and \
confidence, and optionally text, last_consolidated, space, label, embedding, strength and \
metadata. If text is present, pattern is the only other required field:

{\"pattern\":\"tea\",\"episodes\":[\"ep-1\"],\"confidence\":0.8,\"last_consolidated\":\"2026-11-01T00:00:00Z\"}
{\"pattern\":\"milk\",\"text\":\"Oat milk, and no sugar.\"}

A file can also be CSV or TSV, with these fields as its columns. Rows with the same pattern add \
up. Separate episodes with commas or semicolons, and the numbers of an embedding with spaces, or \
write them as lists in brackets:

pattern,episodes,confidence,last_consolidated
tea,ep-1; ep-2,0.8,2026-11-01

Files may be gzip-compressed. While a file is being read, its content is staged in a temporary \
file in the store directory.";

/// Examples for each command, under the headings of the command list. A test runs all examples in
/// this order.
const EXAMPLES: &str = r#"
Patterns:
observe     consilience observe metric-units chat-0451 --confidence 0.7
            consilience observe rainy-walks ep-17 ep-42 --embedding 0.1,0.7,-0.2,0.4
            consilience observe printer --text "It prints only after a restart."
            consilience observe printer --metadata '{"room": "office"}'
            date | consilience observe last-backup --text -
cite        consilience cite metric-units chat-0460
            consilience cite metric-units chat-0461 chat-0462
get         consilience get metric-units
            consilience get metric-units --json
ls          consilience ls
            consilience ls deploys  # ids that contain this text
            consilience ls --filter '{"$observed": {"$gte": "2026-01-01T00:00:00Z"}}'
similar     consilience similar metric-units --count 3
            echo 0.6,-0.3,0.1,0.5 | consilience similar --vector -
            consilience similar metric-units --filter '{"$observed": {"$gt": "2026-01-01T00:00Z"}}'
search      consilience search rain walks
            consilience search tests --count 3
            consilience search restart --metadata '{"room": "office"}'
            consilience search restart --filter '{"room": {"$in": ["office", "lab"]}}'
citing      consilience citing chat-0433
            consilience citing chat-0433 --json
watch       consilience watch
            consilience watch --json  # includes a cursor for --after
retract     consilience retract metric-units chat-0460
            consilience retract metric-units chat-0461 chat-0462
remove      consilience remove metric-units
            consilience remove rainy-walks slow-build-after-update
            consilience remove --all --space old-project
            consilience remove asks-for-short-answers --belief --forever
            consilience remove --about printer --yes
removed     consilience removed
            consilience removed printer --bring-back
correct     consilience correct "prints after restart" "It prints again."
erase       consilience erase deploys-on-tuesday
            consilience erase --episode ep-17 ep-23
Assistants:
setup       consilience setup --print
            consilience setup --yes --hooks
mcp         consilience mcp  # add this to an assistant's configuration
            consilience mcp --export memory.jsonl
            consilience mcp --import memory.jsonl
remember    consilience remember Prefers metric units
            consilience remember --about printer "It is on the second floor."
pin         consilience pin metric units
            consilience pin metric units --remove
share       consilience share team  # creates it, and prints a ticket
            consilience share team --bind .  # new facts about this project go there
            consilience share team --unbind .
copy        consilience copy second floor --to team --move --yes
            consilience --memory team copy second floor --to personal --yes
open        consilience open
            consilience open --no-browser
recall      echo "Which tests run first?" | consilience recall
model       consilience model install
            consilience model  # shows the installed model
            consilience model remove
Beliefs and history:
beliefs     consilience beliefs
            consilience beliefs --similarity 0.8  # looser groups, not beliefs
            consilience beliefs --show-threshold
            consilience beliefs --set-threshold 0.95  # on all nodes
conflicts   consilience conflicts
            consilience conflicts --json
history     consilience history tests-before-push
            consilience history tests-before-push --json
Replication:
serve       consilience serve
            consilience serve --http 127.0.0.1:9747  # also serves the web UI
            consilience serve --exchange FOLDER  # also syncs through a shared folder
            consilience serve --replicate team --replicate wiki  # only these spaces
            consilience serve --no-spaces  # only the spaces from `placement add`
service     consilience service > consilience.service
            consilience service -- --http 127.0.0.1:9747
invite      consilience invite
            consilience invite --address /ip4/192.0.2.1/tcp/4747 > ticket.txt
join        consilience join TICKET
            consilience join - < ticket.txt
status      consilience status
            consilience status --json
wait        consilience wait
            consilience wait --timeout 5
remote      consilience remote add FOLDER --yes  # for your own machines
            consilience --memory team remote add GIT_URL  # for a team
            consilience remote
            consilience remote remove FOLDER
sync        consilience sync
            consilience sync ADDRESS --timeout 5
exchange    consilience exchange FOLDER
            consilience exchange FOLDER --cluster-key memories/cluster.key
peers       consilience peers
            consilience peers --json
placement   consilience placement
            consilience placement pause old-project
            consilience placement add old-project
            consilience placement drop old-project --yes
admit       consilience admit
            consilience admit laptop
revoke      consilience revoke laptop
            consilience revoke PEER_ID --json
forget      consilience forget PEER_ID
leave       consilience leave
            consilience --memory team leave --yes
separate    consilience separate
            consilience separate --json
Backup and maintenance:
dump        consilience dump --output backup.jsonl
            consilience dump --all | gzip > all.gz
load        consilience load backup.jsonl
            consilience load --as-observations examples/observations.jsonl
            consilience load --as-observations examples/observations.csv
root        consilience root
            consilience root backup.jsonl
diff        consilience diff memories backup.jsonl
            consilience dump | consilience diff memories -
verify      consilience verify
            consilience verify --json
repair      consilience repair
            consilience repair --accept-loss
compact     consilience compact
            consilience compact --json
Getting started:
demo        consilience demo
            consilience demo --keep stores
completions source <(consilience completions bash)
            consilience completions fish > f.fish
man         consilience man > consilience.1
            consilience man | man --local-file -
"#;

/// Builds the clap command, with the command lists and the examples for each subcommand.
///
/// `-h` lists [`COMMON_COMMANDS`], and `--help` lists all commands in groups.
pub fn command() -> Command {
    let mut command = Arguments::command();
    let mut full_list = String::new();
    let mut lines = EXAMPLES.trim().lines().peekable();
    while let Some(line) = lines.next() {
        if line.ends_with(':') {
            full_list.extend(["\n", line, "\n"]);
            continue;
        }

        let (verb, example) = line
            .split_once(' ')
            .expect("an example follows each command");
        let more_examples = lines.peeking_take_while(|line| line.starts_with(' '));
        let examples = [example]
            .into_iter()
            .chain(more_examples)
            .map(str::trim)
            .join("\n  ");

        command = command.mut_subcommand(verb, |command| {
            full_list.extend([&list_entry(&command), "\n"]);
            let extra_help = command
                .get_after_help()
                .map_or(String::new(), |extra_help| format!("{extra_help}\n\n"));
            let title = "Examples (with CONSILIENCE_STORE=memories):";
            command.after_help(format!("{extra_help}{title}\n  {examples}"))
        });
    }

    let short_list = COMMON_COMMANDS
        .iter()
        .map(|(heading, names)| {
            let entries = names
                .iter()
                .filter_map(|name| command.find_subcommand(name))
                .map(list_entry)
                .join("\n");
            format!("{heading}\n{entries}")
        })
        .join("\n");

    // clap uses one template for `-h` and `--help`, but `{before-help}` can differ between them.
    // Hiding subcommands instead would also remove them from the man page.
    command
        .before_help(short_list)
        .before_long_help(full_list.trim().to_owned())
        .help_template(
            "{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}",
        )
}

/// Formats a subcommand's line in a command list. A summary of up to 66 characters fits in 80
/// columns.
fn list_entry(command: &Command) -> String {
    let summary = command.get_about().cloned().unwrap_or_default();
    format!("  {:11} {summary}", command.get_name())
}
