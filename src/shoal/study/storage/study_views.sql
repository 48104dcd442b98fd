-- Use only the newest attempt at each trial. Attempts are never mixed.
CREATE OR REPLACE VIEW chosen_attempts AS
SELECT * FROM trial_rows
QUALIFY row_number() OVER (PARTITION BY search, trial ORDER BY segment DESC, time DESC, attempt) = 1;

-- One row per grid point, from the largest segment.
CREATE OR REPLACE VIEW grid_points AS
SELECT eval_rows.* FROM eval_rows SEMI JOIN chosen_attempts USING (search, trial, attempt)
QUALIFY row_number() OVER (PARTITION BY search, trial, step ORDER BY segment DESC, time DESC) = 1;

CREATE OR REPLACE VIEW newest_outcomes AS
SELECT outcome_rows.* FROM outcome_rows SEMI JOIN chosen_attempts USING (search, trial, attempt)
QUALIFY row_number() OVER (PARTITION BY search, trial ORDER BY segment DESC, time DESC) = 1;

CREATE OR REPLACE VIEW trials AS
SELECT c.search, c.curve, c.global_batch, c.repeat, c.trial, c.address, c.attempt, c.engine, c.seed,
       o.outcome, o.step AS end_step, c.unit, c.parameters
FROM chosen_attempts c LEFT JOIN newest_outcomes o USING (search, trial);

-- kind: '=' measured, '>=' lower bound, 'nan', 'inf', '-inf' (value is then NULL).
CREATE OR REPLACE VIEW evaluations AS
SELECT t.search, t.curve, t.global_batch, t.repeat, t.trial, t.attempt, g.step,
       m.key AS metric, m.value AS value, coalesce(g.kinds[m.key], '=') AS kind, g.diverged
FROM (SELECT *, unnest(map_entries(metrics)) AS m FROM grid_points) g
JOIN chosen_attempts t USING (search, trial);

CREATE OR REPLACE VIEW searches AS
SELECT * FROM search_rows
QUALIFY row_number() OVER (PARTITION BY search ORDER BY segment DESC, time DESC) = 1;

CREATE OR REPLACE VIEW samples AS
SELECT samples_rows.* FROM samples_rows SEMI JOIN chosen_attempts USING (search, trial, attempt)
QUALIFY row_number()
        OVER (PARTITION BY search, trial, step, metric ORDER BY segment DESC, time DESC) = 1;
