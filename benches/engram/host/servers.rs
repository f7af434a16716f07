//! The two servers. Each belief that they return has its text, embedding, confidence, number of
//! episodes, and a sample of 100 episodes.
//!
//! `SQLite` is told which belief a report belongs to, and keeps the ids of deleted episodes in a
//! table, so that no report adds them again.

use std::hint::black_box;
use std::path::Path;

use consilience::{ConnectionSettings, Host, Observation};
use rusqlite::{Connection, params};

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The number of beliefs that a recall asks for.
pub const RECALLED: usize = 5;

pub struct Update {
    pub belief: String,
    pub text: String,
    pub embedding: Vec<f32>,
    pub episodes: Vec<String>,
    pub confidence: f64,
}

/// Writes are durable when they return. Reads return the number of beliefs.
pub trait Server {
    fn report(&mut self, tenant: &str, updates: &[Update]) -> Result;
    /// Like `report`, for updates that add no episode.
    fn repeat(&mut self, tenant: &str, updates: &[Update]) -> Result;
    fn list(&self, tenant: &str) -> Result<usize>;
    fn recall_text(&self, tenant: &str, word: &str) -> Result<usize>;
    fn recall_vector(&self, tenant: &str, vector: &[f32]) -> Result<usize>;
    fn forget(&mut self, tenant: &str, episodes: &[&str]) -> Result;
    fn compact(&self) -> Result;
}

pub fn open(name: &str, directory: &Path) -> Result<Box<dyn Server>> {
    if name == "consilience" {
        return Ok(Box::new(Host::open(
            directory,
            "node",
            &ConnectionSettings::default(),
        )?));
    }

    let database = Connection::open(directory.join("store.db"))?;
    database.execute_batch(
        "PRAGMA journal_mode = WAL;
        PRAGMA synchronous = FULL;
        CREATE TABLE IF NOT EXISTS beliefs (tenant, id, confidence, count, PRIMARY KEY (tenant, id))
            WITHOUT ROWID;
        CREATE TABLE IF NOT EXISTS contents (tenant, id, text, embedding, PRIMARY KEY (tenant, id));
        CREATE TABLE IF NOT EXISTS episodes (tenant, id, episode, PRIMARY KEY (tenant, id, episode))
            WITHOUT ROWID;
        CREATE TABLE IF NOT EXISTS deleted (tenant, episode, PRIMARY KEY (tenant, episode))
            WITHOUT ROWID;
        CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5(tenant, id UNINDEXED, text);",
    )?;
    Ok(Box::new(database))
}

/// Returns the number of beliefs that have changed.
fn report(host: &Host, tenant: &str, updates: &[Update]) -> Result<usize> {
    let run = updates.iter().map(|update| {
        Observation::new(&update.belief)
            .text(&update.text)
            .vector(&update.embedding)
            .episodes(&update.episodes)
            .confidence(update.confidence)
    });
    Ok(host.tenant(tenant)?.report(run, |_| None)?.changed)
}

impl Server for Host {
    fn report(&mut self, tenant: &str, updates: &[Update]) -> Result {
        assert_eq!(report(self, tenant, updates)?, updates.len());
        Ok(())
    }

    fn repeat(&mut self, tenant: &str, updates: &[Update]) -> Result {
        report(self, tenant, updates).map(drop)
    }

    fn list(&self, tenant: &str) -> Result<usize> {
        Ok(self.tenant(tenant)?.beliefs().len())
    }

    fn recall_text(&self, tenant: &str, word: &str) -> Result<usize> {
        Ok(self.tenant(tenant)?.recall_text(word, RECALLED)?.len())
    }

    fn recall_vector(&self, tenant: &str, vector: &[f32]) -> Result<usize> {
        Ok(self
            .tenant(tenant)?
            .recall_vector(vector, -1.0, RECALLED)?
            .len())
    }

    fn forget(&mut self, tenant: &str, episodes: &[&str]) -> Result {
        assert!(self.tenant(tenant)?.forget(episodes)?);
        Ok(())
    }

    fn compact(&self) -> Result {
        Ok(self.store().maintenance().compact()?)
    }
}

impl Server for Connection {
    fn report(&mut self, tenant: &str, updates: &[Update]) -> Result {
        let batch = self.transaction()?;
        let execute =
            |sql, values: &[&dyn rusqlite::ToSql]| batch.prepare_cached(sql)?.execute(values);
        for update in updates {
            let id = &update.belief;
            let mut added = 0;
            for episode in &update.episodes {
                added += execute(
                    "INSERT OR IGNORE INTO episodes SELECT ?1, ?2, ?3 WHERE NOT EXISTS
                        (SELECT 1 FROM deleted WHERE tenant = ?1 AND episode = ?3)",
                    params![tenant, id, episode],
                )?;
            }

            let row = params![tenant, id, update.confidence, added];
            let sql = "UPDATE beliefs SET confidence = ?3, count = count + ?4
                WHERE tenant = ?1 AND id = ?2";
            if execute(sql, row)? == 0 {
                let values = update.embedding.iter();
                let bytes: Vec<u8> = values.flat_map(|value| value.to_le_bytes()).collect();
                execute("INSERT INTO beliefs VALUES (?, ?, ?, ?)", row)?;
                execute(
                    "INSERT INTO contents VALUES (?, ?, ?, ?)",
                    params![tenant, id, update.text, bytes],
                )?;
                execute(
                    "INSERT INTO words VALUES (?, ?, ?)",
                    params![tenant, id, update.text],
                )?;
            }
        }
        Ok(batch.commit()?)
    }

    fn repeat(&mut self, tenant: &str, updates: &[Update]) -> Result {
        self.report(tenant, updates)
    }

    fn list(&self, tenant: &str) -> Result<usize> {
        let ids = strings(self, "SELECT id FROM beliefs WHERE tenant = ?", [tenant])?;
        read_beliefs(self, tenant, &ids)
    }

    fn recall_text(&self, tenant: &str, word: &str) -> Result<usize> {
        let sql = "SELECT id FROM words WHERE words MATCH ? ORDER BY rank LIMIT ?";
        let query = format!("tenant:{tenant} AND text:{word}");
        read_beliefs(self, tenant, &strings(self, sql, params![query, RECALLED])?)
    }

    fn recall_vector(&self, tenant: &str, vector: &[f32]) -> Result<usize> {
        let mut select =
            self.prepare_cached("SELECT id, embedding FROM contents WHERE tenant = ?")?;
        let mut scored = Vec::new();
        for row in select.query_map([tenant], |row| <(String, Vec<u8>)>::try_from(row))? {
            let (id, bytes) = row?;
            let values = bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes);
            let dot: f32 = values.clone().zip(vector).map(|(a, b)| a * b).sum();
            scored.push((dot / values.map(|a| a * a).sum::<f32>().sqrt(), id));
        }
        scored.sort_by(|a, b| b.0.total_cmp(&a.0));
        let ids: Vec<_> = scored
            .into_iter()
            .take(RECALLED)
            .map(|(_, id)| id)
            .collect();
        read_beliefs(self, tenant, &ids)
    }

    fn forget(&mut self, tenant: &str, episodes: &[&str]) -> Result {
        let batch = self.transaction()?;
        for episode in episodes {
            let sql = "DELETE FROM episodes WHERE tenant = ?1 AND episode = ?2
                AND id IN (SELECT id FROM beliefs WHERE tenant = ?1) RETURNING id";
            let ids = strings(&batch, sql, [tenant, episode])?;
            assert_eq!(ids.len(), 1);
            let sql = "UPDATE beliefs SET count = count - 1 WHERE tenant = ? AND id = ?";
            batch.prepare_cached(sql)?.execute([tenant, &ids[0]])?;
            let sql = "INSERT INTO deleted VALUES (?, ?)";
            batch.prepare_cached(sql)?.execute([tenant, episode])?;
        }
        Ok(batch.commit()?)
    }

    fn compact(&self) -> Result {
        Ok(self.execute_batch("VACUUM")?)
    }
}

fn strings(database: &Connection, sql: &str, values: impl rusqlite::Params) -> Result<Vec<String>> {
    let mut statement = database.prepare_cached(sql)?;
    let rows = statement.query_map(values, |row| row.get(0))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

fn read_beliefs(database: &Connection, tenant: &str, ids: &[String]) -> Result<usize> {
    // One transaction saves taking a lock for each statement.
    let database = database.unchecked_transaction()?;
    let mut select = database.prepare_cached(
        "SELECT confidence, count, text, embedding FROM beliefs JOIN contents USING (tenant, id)
        WHERE tenant = ? AND id = ?",
    )?;
    let sample = "SELECT episode FROM episodes WHERE tenant = ? AND id = ?
        ORDER BY episode DESC LIMIT 100";
    for id in ids {
        let fields: (f64, usize, String, Vec<u8>) =
            select.query_row([tenant, id], |row| row.try_into())?;
        black_box((fields, strings(&database, sample, [tenant, id])?));
    }
    Ok(ids.len())
}
