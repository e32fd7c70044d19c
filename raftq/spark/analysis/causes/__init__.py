"""Diagnoses why messages were late, by comparing the calm time before an episode with the episode itself.

An episode is a time in which unusually many of a subscription's messages exceeded the SLO. `findings.causes_of` tries
the rules in order for each.

    episode_evidence  the episode's detailed timeline, the measures and thresholds that rules share, and `Cause`
    halts             nothing was delivered: pauses, outages, absent consumers
    failure_causes    handlers reported errors, postponed their jobs, crashed or hung
    limits_and_keys   limits or the order by key blocked messages
    capacity_causes   consumers handled less, or more became due than they could handle

Rules:

1. Each cause needs evidence of its own, and none is the fallback for the others. A wrong cause sends an
   operator the wrong way, whereas a finding without one still has its facts.
2. What the log records comes before what is inferred. During a pause, an outage or a crash loop, consumers
   also seem to be gone, and the senders' retries afterwards look like a burst.
3. A backlog fills the consumers' prefetch buffers, so the time in flight also rises in a mere burst.
   Jobs are blamed only if fewer were handled than the consumers have shown that they can.
4. For the same reason, fewer consumers explain a longer time in flight, and not the other way round.
5. A change must exceed chance, and account for a good part of the harm. In a quiet queue, a single
   message would otherwise be a burst.
"""
