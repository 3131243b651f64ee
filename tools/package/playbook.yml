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
  tasks:
    - name: Copy the package
      ansible.builtin.copy: { src: "{{ package }}", dest: /var/cache/forebay.deb, mode: "0644" }

    - name: Install it, which leaves a running node alone
      ansible.builtin.apt: { deb: /var/cache/forebay.deb }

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
        if ! systemctl is-active --quiet forebay; then echo stopped; exit; fi
        since=$(systemctl show forebay --value --property ExecMainStartTimestamp --timestamp us+utc)
        newer=$(find /usr/bin/forebay /etc/forebay /etc/systemd/system/forebay.service.d -type f -newerct "$since")
        if [ -n "$newer" ]; then echo outdated; fi
      register: node
      changed_when: false

    - name: Wait until the cluster can do without the node
      ansible.builtin.command:
        argv: "{{ admin + ['can-stop', host + ':4700', '--wait', '--timeout', '1h'] }}"
      when: node.stdout == 'outdated'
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
      when: node.stdout == 'outdated'
      register: ready
      until: ready.status == 200
      retries: 720
      delay: 5
