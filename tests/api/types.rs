//! What programs may rely on in the public types: their traits, variants and conversions.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::str::FromStr;

#[cfg(feature = "net")]
use consilience::Config;
use consilience::{
    Admission, Change, Conflict, Cursor, Damage, Decision, Digest, EpisodeId, Error, ErrorKind,
    Feed, Joined, Label, Loaded, Observation, PastChange, Pattern, PatternGroup, PatternId,
    Patterns, PeerState, PeerStatus, Report, Space, SpaceName, SpaceStatus, Status, Store, Summary,
    Synced, Traffic, Versions, Watch,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

const fn is_shared<T: Send + Sync + Unpin + 'static>() {}
const fn is_cloned<T: Clone + Send + Sync + Unpin + 'static>() {}
const fn is_value<T: Clone + PartialEq + Debug + Send + Sync + Unpin + 'static>() {}
const fn is_equal<T: Clone + Eq + Debug + Send + Sync + Unpin + 'static>() {}
const fn is_stored<T: Serialize + DeserializeOwned>() {}
const fn is_copied<T: Copy + PartialEq + Debug + Serialize + DeserializeOwned>() {}
const fn is_default<T: Default>() {}
const fn is_text<T>()
where
    T: Clone + Ord + Hash + Debug + Display + Serialize + DeserializeOwned,
    T: AsRef<str> + Borrow<str> + PartialEq<str> + for<'a> PartialEq<&'a str>,
    T: for<'a> TryFrom<&'a str> + Send + Sync + Unpin + 'static,
{
}
const fn is_error<T: std::error::Error + From<io::Error>>() {}

const _: () = {
    is_cloned::<Store>();
    is_cloned::<Space>();
    is_cloned::<Feed>();
    is_shared::<Watch>();
    is_shared::<Patterns>();
    is_cloned::<Report>();
    is_cloned::<Observation>();
    is_cloned::<Status>();
    is_cloned::<SpaceStatus>();
    #[cfg(feature = "net")]
    is_cloned::<Config>();

    is_value::<PatternGroup>();
    is_value::<Change>();
    is_value::<PastChange>();
    is_value::<Pattern>();
    is_value::<PeerStatus>();
    is_value::<Summary>();
    is_equal::<Admission>();
    is_equal::<Conflict>();
    is_equal::<Cursor>();
    is_equal::<Damage>();
    is_equal::<Decision>();
    is_equal::<Digest>();
    is_equal::<Error>();
    is_equal::<ErrorKind>();
    is_equal::<Joined>();
    is_equal::<Loaded>();
    is_equal::<PeerState>();
    is_equal::<Synced>();
    is_equal::<Traffic>();
    is_equal::<Versions>();

    is_copied::<Admission>();
    is_copied::<Cursor>();
    is_copied::<Decision>();
    is_copied::<Digest>();
    is_copied::<ErrorKind>();
    is_copied::<PeerState>();
    is_copied::<Summary>();
    is_copied::<Traffic>();

    is_stored::<Damage>();
    is_stored::<Error>();
    is_stored::<Joined>();
    is_stored::<PastChange>();
    is_stored::<Pattern>();
    is_stored::<PeerStatus>();
    is_stored::<SpaceStatus>();
    is_stored::<Status>();
    is_stored::<Synced>();
    is_stored::<Versions>();

    is_default::<Admission>();
    is_default::<Damage>();
    is_default::<Digest>();
    is_default::<Observation>();
    is_default::<Report>();
    is_default::<Summary>();
    is_default::<Traffic>();
    is_default::<Versions>();

    is_text::<EpisodeId>();
    is_text::<Label>();
    is_text::<PatternId>();
    is_text::<SpaceName>();
    is_error::<Error>();
};

// Programs match these enums without a wildcard, so a new variant would break them.
const _: fn(Change, Admission, Decision) = |change, admission, decision| {
    let (Change::Updated(_) | Change::Removed(_) | Change::Reset) = change;
    let (Admission::Open | Admission::Listed) = admission;
    let (Decision::Admitted | Decision::Revoked) = decision;
};

#[test]
fn names_are_text_and_digests_are_numbers() -> Result<(), Error> {
    // `?` turns these errors into the one of the library.
    let (pattern, episode) = (PatternId::new("a")?, EpisodeId::try_from("a")?);
    let (label, space) = (Label::new("a")?, SpaceName::new(".a")?);
    let texts: [&str; 4] = [
        pattern.as_str(),
        episode.as_ref(),
        label.as_str(),
        space.as_str(),
    ];
    assert_eq!(texts, ["a", "a", "a", ".a"]);
    assert!(space.is_local() && pattern == "a" && label == *"a" && format!("{episode}") == "a");
    let too_long = PatternId::new(&"a".repeat(257));
    let error: Box<dyn std::error::Error + Send + Sync> = too_long.unwrap_err().into();
    assert_ne!(error.to_string(), "");
    let known = HashMap::from([(pattern.clone(), 1)]);
    let sorted = BTreeMap::from([(pattern, 1)]);
    assert_eq!((known.get("a"), sorted.get("a")), (Some(&1), Some(&1)));

    let digest = Digest([0xab; 16]);
    let bytes: [u8; 16] = digest.0;
    assert_eq!((digest.to_string(), bytes[0]), ("ab".repeat(16), 0xab));
    let parsed: Digest = digest.to_string().parse()?;
    assert_eq!(parsed, digest);
    assert_eq!(
        Digest::from_str("ab").map_err(|error| Error::from(error).kind()),
        Err(ErrorKind::Invalid)
    );
    assert!(Digest::default() < digest && HashMap::from([(digest, 1)]).contains_key(&parsed));
    Ok(())
}

#[test]
fn a_text_that_is_no_cursor_is_invalid() {
    let error = Cursor::from_str("no cursor").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

#[test]
fn an_io_error_converts_to_a_storage_error() {
    let error = Error::from(io::Error::from(io::ErrorKind::NotFound));
    assert_eq!(error.kind(), ErrorKind::Storage);
}
