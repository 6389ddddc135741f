"""The climb: a search that needs only a start for each key, and moves by factors until no neighbor is better.

It stores nothing. `plan_climb` replays it from its start, and reads only the results of the trials that it asks for,
a whole round at a time. So it depends neither on the order in which runs end, nor on other results that are known.

`axis` has the values of one key, `rounds` counts the trials, and `planning` reports them. `strategy` chooses them,
and builds on `climber`. `differences` tells gains from ties and noise.

Each `submit` replays a study's climbs, so other trials would open a finished search again. Whatever changes them, also
in `Axis` or in the limit, needs a step in ``structlearn/migrations/tuning_json.py`` that stores the ended climbs.
``tests/unit/jobs/sweep/test_climb_trials.py`` pins the trials.

These modules use the following words. A trial's *value* is its score, turned so that lower is better.

Where trials lie:

- An *axis* has the values that one key can take. A *position* is an integer on it, and the start is at 0.
- A *point* has a position for each key, and so stands for one trial. A *side* is -1 for lower values, and 1 for higher.
- A *step* changes a key by its `factor`, and is `STEP` (two) positions long. A *half step* is one position.
- A *neighbor* of a point lies one step away in one key. A *diagonal* lies one step away in each of two keys.
- A *ray* has the tried points that differ from a point only in one key, and on one side, the nearest first.
  A *line* is a point with both of its rays in one key.

How the climb moves:

- A *round* is a set of trials that train side by side.
- The *center* is the best point so far, around which the next round is planned. A small gain need not move it.
- A *move* is the difference between two points, usually from the last center to the present one. Its *length* is the
  largest change of a position. A *stride* continues a move by one or more steps.
- A *joint move* changes several keys at once, each to the value that was best when it was varied alone.
- The center is at the *rim* if a key of the move can go further, and no trial lies further that way.
- A key is *idle* if its steps hardly change the score, compared with those of another key. Otherwise it is *active*.

How it looks far away:

- A *hop* is the whole number of steps that changes a key about eightfold. A *probe* is a trial one or more hops away.
  An integer key does not hop, and its probes lie two steps away.
- A *scout* is a probe from the start, which looks for values that learn if the first trials diverge or stay at chance.
- A *plateau* is a range in which no trial is clearly worse than the center. A *lookout* is a probe along it.
- A *cliff* is a place where the score collapses from one trial to the next, as where the training begins to diverge.

Which differences count:

- Two scores *tie* if they are nearly equal, and so are their tie-breakers. A *flat range* is an end of a line whose
  trials tie with its best one, or differ from it only by slight noise. There the key has no effect.
- A *bump* is the amount by which a trial is worse than others on both of its sides. The highest one near the best
  score estimates the *noise*. A difference is *clear* if it exceeds the *margin*, which is a multiple of that noise.
"""

from structlearn.jobs.sweep.climb.axis import Axis, make_axis
from structlearn.jobs.sweep.climb.planning import Climb, ClimbTrial, plan_climb, trial_limit
from structlearn.jobs.sweep.climb.rounds import Outcome, Refusal, Score

__all__ = [
    "Axis",
    "Climb",
    "ClimbTrial",
    "Outcome",
    "Refusal",
    "Score",
    "make_axis",
    "plan_climb",
    "trial_limit",
]
