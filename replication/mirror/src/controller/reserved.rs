//! Keeps clients from creating the topics that a mirror would copy. A producer that moves too early
//! would otherwise create one, and the source's topic could never be copied.

use millrace_replication::Image;
use millrace_replication::controller::{
    self, Context, CreatedTopic, Decision, Meter, Mode, NewTopic, Refusal, RefusalKind,
};

use crate::{Filter, Mirror};

/// The compiled patterns of the mirrors that are not promoted.
#[derive(Debug, Default)]
pub struct ReservedNames {
    mirrors: Vec<Mirror>,
    filters: Vec<(String, Filter)>,
}

impl ReservedNames {
    /// Handles CreateTopics, and refuses the reserved names.
    pub fn create_topics(
        &mut self,
        context: &Context<'_>,
        topics: Vec<NewTopic>,
        mode: Mode,
        meter: Meter<'_>,
    ) -> Decision<CreatedTopic> {
        self.update(context.image);
        let refusals: Vec<_> =
            topics.iter().map(|topic| self.refusal(context.image, &topic.name)).collect();
        let unreserved = topics.into_iter().zip(&refusals).filter(|(_, refusal)| refusal.is_none());
        let unreserved: Vec<_> = unreserved.map(|(topic, _)| topic).collect();

        let Decision { records, responses } =
            controller::create_topics(context, &unreserved, mode, meter);
        // The refusals and the other results are merged back into the order of the request.
        let mut decided = responses.into_iter();
        let responses = refusals.into_iter().filter_map(|refusal| match refusal {
            Some(refusal) => Some(Err(refusal)),
            None => decided.next(),
        });
        Decision { records, responses: responses.collect() }
    }

    fn update(&mut self, image: &Image) {
        let mirrors: Vec<_> =
            Mirror::all(image).filter(|mirror| !mirror.state.is_detached()).collect();
        if mirrors != self.mirrors {
            let compile =
                |mirror: &Mirror| Some((mirror.name.clone(), mirror.settings.compile().ok()?));
            self.filters = mirrors.iter().filter_map(compile).collect();
            self.mirrors = mirrors;
        }
    }

    /// Returns the error for creating `topic` if a mirror's patterns reserve that name.
    fn refusal(&self, image: &Image, topic: &str) -> Option<Refusal> {
        let (mirror, _) = self.filters.iter().find(|(_, filter)| filter.has_topic(topic))?;
        // An existing topic gets the ordinary error from CreateTopics.
        if image.topic(topic).is_some() {
            return None;
        }

        Some(Refusal {
            kind: RefusalKind::PolicyViolation,
            message: format!(
                "the name is reserved for mirror {mirror}; create the topic at the source, or \
                 leave it out with `millrace mirror alter {mirror} --exclude`"
            ),
        })
    }
}
