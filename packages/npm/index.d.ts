/** Running nodes. `url` and `port` are those of the first. */
export interface Cluster {
  url: string;
  port: number;
  urls: string[];
  ports: number[];
  /** The temporary directory with the nodes' data. */
  data: string;
  /** Stops the nodes, and waits until their data is deleted. */
  stop(): Promise<void>;
}

/**
 * Starts nodes, by default one, and resolves once they serve. `options` are further arguments of
 * `quorate local`. Rejects if the nodes exit instead; they write the reason to standard error.
 */
export function start(settings?: { nodes?: number; options?: string[] }): Promise<Cluster>;

/** Returns the path of the binary. Throws if the package for this platform is not installed. */
export function findBinary(): string;
