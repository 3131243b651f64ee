# Installs a cluster, and later upgrades or reconfigures it node by node:
#   ansible-playbook -i 10.0.0.1,10.0.0.2,10.0.0.3 -u root playbook.yml -e package=$PWD/forebay.deb -e cluster=$PWD/cluster
# `cluster` is the folder of `forebay generate cluster`, whose hosts the inventory names. Add `-e init=true` the first
# time. Your own machine needs the package's `forebay`. You can repeat a run that was interrupted.
- name: Install or upgrade each node in turn
  hosts: all
  serial: 1
  gather_facts: false
  become: true
  vars:
    folder: "{{ cluster }}/{{ inventory_hostname }}"
    host: "{{ inventory_hostname | regex_replace('^(.*:.*)$', '[\\1]') }}"
    admin: [forebay, admin, --certificates, "{{ cluster }}/certificates"]
    earlier: "{{ ansible_play_hosts_all[:ansible_play_hosts_all.index(inventory_hostname)] }}"
    # A node that waits for `admin init` or `join` has nothing to lose, and cannot become ready.
    restarts_member: "{{ node.stdout == 'outdated' and 'in no cluster' not in health.json.reason | default('', true) }}"
  tasks:
    # Empty servers alone would become a second cluster, with the first one's certificates and id.
    - name: Check that a new cluster gets all its servers
      ansible.builtin.assert:
        that: query('pipe', 'cd ' + cluster | quote + ' && dirname */forebay.toml')[0].split() | sort == ansible_play_hosts_all | sort
        fail_msg: init=true needs every server in {{ cluster }}. To add or replace one, omit it, and run `forebay admin join`.
      when: init | default(false) | bool

    - name: Copy the package
      ansible.builtin.copy: { src: "{{ package }}", dest: /var/cache/forebay.deb, mode: "0644" }

    - name: Install it, which leaves a running node alone
      ansible.builtin.apt: { deb: /var/cache/forebay.deb }

    - name: Check that the server has no newer certificates or cluster key than its folder
      diff: false
      vars:
        if_supported: "! forebay certs --help | grep -q check-replaces ||"
      block:
        - name: Stage the folder
          ansible.builtin.copy: { src: "{{ folder }}/", dest: /run/forebay-staged/, mode: "0600", directory_mode: "0700" }
          changed_when: false
        - name: Compare it with the installed files
          ansible.builtin.shell: "{{ if_supported }} forebay certs /run/forebay-staged --check-replaces /etc/forebay"
          changed_when: false
        - name: Compare it with its source, in case the server is empty
          ansible.builtin.shell: "{{ if_supported }} forebay certs {{ folder | quote }} --check-replaces {{ cluster | quote }}/certificates"
          delegate_to: localhost
          become: false
          changed_when: false
      always:
        - name: Remove the staged folder
          ansible.builtin.file: { path: /run/forebay-staged, state: absent }
          changed_when: false

    - name: Copy the configuration and the certificates
      ansible.builtin.copy: { src: "{{ folder }}/", dest: /etc/forebay/, owner: forebay, mode: "0600" }
      diff: false

    - name: Give the unit the node's directories
      ansible.builtin.command: forebay generate drop-in
      register: drop_in
      changed_when: drop_in.stdout.startswith('Wrote')

    # Unlike a handler, this also finds what an interrupted run has changed.
    - name: Compare the running node with its files
      ansible.builtin.shell: |
        set -e
        if [ "$(systemctl show forebay --value --property MainPID)" = 0 ]; then echo stopped; exit; fi
        since=$(systemctl show forebay --value --property ExecMainStartTimestamp --timestamp us+utc)
        newer=$(find /usr/bin/forebay /etc/forebay /etc/systemd/system/forebay.service.d -type f -newerct "$since")
        if [ -n "$newer" ]; then echo outdated; fi
      register: node
      changed_when: false

    - name: Find out whether it is in a cluster
      ansible.builtin.uri: { url: "http://{{ host }}:4690/health", use_proxy: false, status_code: [200, 503] }
      when: node.stdout == 'outdated'
      register: health

    # A large cluster can do without a node that an earlier run has broken, and would lose the next one too.
    - name: Wait for the earlier nodes that this run has not restarted (an empty one needs `admin join`)
      ansible.builtin.uri: { url: "http://{{ item | regex_replace('^(.*:.*)$', '[\\1]') }}:4690/ready", use_proxy: false }
      loop: "{{ earlier }}"
      delegate_to: "{{ item }}"
      when: restarts_member and hostvars[item].ready is skipped
      register: other
      until: other.status == 200
      retries: 720
      delay: 5

    - name: Wait until the cluster can do without the node
      ansible.builtin.command:
        argv: "{{ admin + ['can-stop', host + ':4700', '--wait', '--timeout', '1h'] }}"
      when: restarts_member
      delegate_to: localhost
      become: false
      changed_when: false

    - name: Start or restart it
      ansible.builtin.systemd:
        name: forebay
        enabled: true
        daemon_reload: true
        state: "{{ 'restarted' if node.stdout == 'outdated' else 'started' }}"

    - name: Create the cluster after its last node
      ansible.builtin.command:
        argv: "{{ admin + ['init'] + ansible_play_hosts_all | map('regex_replace', '^(.*:.*)$', '[\\1]') | product([':4700']) | map('join') | list }}"
      when: init | default(false) | bool and inventory_hostname == ansible_play_hosts_all[-1]
      delegate_to: localhost
      become: false

    - name: Wait until it has caught up
      ansible.builtin.uri: { url: "http://{{ host }}:4690/ready", use_proxy: false }
      when: restarts_member
      register: ready
      until: ready.status == 200
      retries: 720
      delay: 5
