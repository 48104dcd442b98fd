-- The tables of an imported archive. In its directory tables/: duckdb -init views.sql
CREATE OR REPLACE VIEW searches AS SELECT * FROM read_parquet({searches});
CREATE OR REPLACE VIEW trial_rows AS SELECT * FROM read_parquet({trials});
CREATE OR REPLACE VIEW evaluation_rows AS
SELECT * FROM read_parquet({parts}, union_by_name = true);

-- COMPLETE trials have no outcome of their own: whether they reached a goal depends on the goal.
CREATE OR REPLACE VIEW trials AS
SELECT s.study, s.curve, s.global_batch, s.repeat, t.trial, t.status,
       coalesce(json_extract_string(nullif(t.extra, ''), '$.outcome'),
                CASE t.status WHEN 'INFEASIBLE' THEN 'diverged' WHEN 'INCOMPLETE' THEN 'preempted' END)
           AS outcome,
       t.steps AS end_step, t.parameters, t.place
FROM trial_rows t JOIN searches s USING (search);

CREATE OR REPLACE VIEW evaluations_wide AS
SELECT s.study, s.curve, s.global_batch, s.repeat, t.trial, e.* EXCLUDE (place) FROM evaluation_rows e JOIN trial_rows t USING (place) JOIN searches s USING (search);

CREATE OR REPLACE VIEW evaluations AS
{metrics};

-- The first step strictly below the goal, per search that reached it. Uses all COMPLETE trials, or
-- the first first_complete of them by id. Ties go to the lowest id.
CREATE OR REPLACE MACRO steps_to_result(of_metric, goal, first_complete := NULL) AS TABLE
WITH feasible AS (
    SELECT study, curve, global_batch, repeat, trial,
           row_number() OVER (PARTITION BY study, curve, global_batch, repeat ORDER BY trial) AS n
    FROM trials WHERE status = 'COMPLETE'
)
SELECT study, curve, global_batch, repeat, min(step) AS steps,
       arg_min(trial, (step, trial)) AS trial
FROM evaluations JOIN feasible USING (study, curve, global_batch, repeat, trial)
WHERE metric = of_metric AND kind = '=' AND value < goal
  AND (first_complete IS NULL OR n <= first_complete)
GROUP BY ALL;
