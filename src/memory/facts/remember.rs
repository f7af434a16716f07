//! Stores one fact that the user typed, for the command line and the web UI.

use consilience::PatternId;

use super::apply::Applied;
use super::edit::{Edit, Source};
use super::requests::create_entity;
use crate::error::{ErrorKind, Result, require};
use crate::facts::{Memory, check_entity, check_text};
use crate::graph::privacy::is_about_user;
use crate::graph::refusal::refuse_entity_secrets;
use crate::graph::view::Entity;

/// The entity that a fact is about unless the user names another one.
const USER: &str = "User";
/// The type of the entity [`USER`]. Other new entities have no type.
const USER_KIND: &str = "person";
const OVERRIDE: &str = "if it is no secret, use `consilience remember --allow-secret`";

/// A validated fact about an entity, to be passed to [`Memory::remember`].
#[derive(Clone, Debug)]
pub struct NewFact {
    pub(crate) entity: Entity,
    text: String,
    may_look_secret: bool,
}

/// The result of [`Memory::remember`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Remembered {
    /// The name of the entity, spelled as it is stored.
    pub about: String,
    /// The pattern that holds the fact. `None` if the fact was rejected, which `messages` explains.
    pub pattern: Option<PatternId>,
    /// Whether the fact was added. An existing fact is only confirmed.
    pub is_new: bool,
    /// Warnings for the user. A fact that was stored can have warnings too.
    pub messages: Vec<String>,
}

impl NewFact {
    /// Creates a fact about the entity `about`, by default the person "User". Surrounding
    /// whitespace is removed from the name and the text.
    ///
    /// Fails if the name or the text is blank, too long, or contains a NUL character.
    pub fn new(about: Option<&str>, text: &str) -> Result<Self> {
        let name = about.unwrap_or(USER).trim();
        let text = text.trim();
        require(!name.is_empty(), ErrorKind::Usage, "the name is empty")?;
        require(!text.is_empty(), ErrorKind::Usage, "the text is empty")?;

        let is_default = name.eq_ignore_ascii_case(USER);
        let kind = if is_default { USER_KIND } else { "" };
        let entity = Entity::new(name.into(), kind.into(), vec![text.into()]);
        check_entity(&entity)?;
        check_text(text)?;
        Ok(Self {
            entity,
            text: text.into(),
            may_look_secret: false,
        })
    }

    /// Sets the type of the entity, such as "project". An existing entity keeps its type.
    ///
    /// Fails if the type is too long or contains a NUL character.
    pub fn with_type(mut self, kind: &str) -> Result<Self> {
        kind.trim().clone_into(&mut self.entity.kind);
        check_entity(&self.entity)?;
        Ok(self)
    }

    /// Lets a shared memory accept the fact although it looks like a secret. Only call this on the
    /// word of a person, and never on that of an assistant.
    #[must_use]
    pub fn allow_secret(mut self) -> Self {
        self.may_look_secret = true;
        self
    }

    /// Returns whether the entity is the user under a generic name such as "User" or "me", or
    /// something of theirs. Such a fact [stays personal](NewFact::stays_personal) in any directory.
    pub fn is_about_user(&self) -> bool {
        is_about_user(&self.entity.name)
    }

    /// Returns the text as it will be stored.
    pub fn text(&self) -> &str {
        &self.text
    }
}

impl Memory {
    /// Stores a fact and, if it is missing, its entity. Reports whether the fact was added,
    /// confirmed or rejected. Fails if the store cannot be read or written.
    pub fn remember(&self, fact: &NewFact) -> Result<Remembered> {
        let mut batch = self.batch()?;
        let mut entity = fact.entity.clone();
        batch
            .resolver()
            .view()
            .canonicalize_names([&mut entity.name].into_iter());
        if fact.may_look_secret {
            batch.allow_secrets();
        } else {
            refuse_entity_secrets(self.space(), &entity)
                .map_err(|error| error.with_hint(OVERRIDE))?;
        }

        create_entity(&mut batch, &entity.name, &entity.kind)?;
        let applied = batch.apply(Edit::State {
            entity: &entity.name,
            text: &fact.text,
            source: Source::Session,
        })?;
        Ok(Remembered {
            about: entity.name,
            pattern: applied.id().and_then(|id| PatternId::new(id).ok()),
            is_new: matches!(applied, Applied::Created(_)),
            messages: batch.commit()?.warnings,
        })
    }
}
